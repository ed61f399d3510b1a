/** The dialogs that the sidebar opens. */

import { openDialog } from "../components/dialog.js";
import { properties } from "../components/page.js";
import { h } from "../lib/dom.js";
import { formatRelativeTime, formatTime } from "../lib/format.js";
import { session } from "../lib/session.js";
import { areShortcutsEnabled, enableShortcuts, listShortcuts } from "../lib/shortcuts.js";

/** Show the keyboard shortcuts of the shell and of the current view. */
export function showShortcuts() {
  const rows = listShortcuts().map(({ keys, description }) => [
    h("dt", description),
    h(
      "dd",
      keys.split(" ").map((key, index) => [index > 0 && " then ", h("kbd", key)]),
    ),
  ]);
  const onchange = (event) => enableShortcuts(event.target.checked);
  const toggle = h("input", { type: "checkbox", checked: areShortcutsEnabled(), onchange });
  const body = [h("dl", { class: "shortcuts" }, rows), h("label", { class: "row" }, toggle, "Enable shortcuts")];
  openDialog({ title: "Keyboard shortcuts", body });
}

/** Show the caller's scopes, and when they expire. */
export function showPermissions() {
  const { name, scopes, expiresAt } = session;
  const body = properties([
    name && ["Principal", name],
    ["Scopes", scopes.length > 0 ? scopes.map((scope) => h("div", h("code", scope))) : "None"],
    ["Expires", expiresAt ? `${formatTime(expiresAt)} (${formatRelativeTime(expiresAt)})` : "Never"],
  ]);
  openDialog({ title: "Permissions", body });
}
