/** The dialog that shows one message or row in full. */

import { copyButton } from "../../components/copy.js";
import { openDialog } from "../../components/dialog.js";
import { h } from "../../lib/dom.js";
import { formatCount } from "../../lib/format.js";
import { renderJson, renderText } from "./formats.js";
import { indent } from "./json.js";

const MAX_CHARS = 20_000;

/**
 * Show `details` and the start of `text`, indented if `isJson`, with a button that copies all of it unchanged.
 * @param {{title: string, text: string, isJson: boolean, details?: Node}} options
 */
export function inspect({ title, text, isJson, details }) {
  const shown = text.slice(0, MAX_CHARS);
  const size = `${formatCount(text.length)} character${text.length === 1 ? "" : "s"}`;
  const summary = shown === text ? size : `The first ${formatCount(MAX_CHARS)} of ${size}`;
  const body = h(
    "div",
    { class: "stack" },
    details,
    h("div", { class: "row" }, h("span", { class: "muted spacer" }, summary), copyButton(text, { label: "Copy" })),
    h(
      "pre",
      { class: "viewer-inspector", tabindex: "0", role: "region", "aria-label": "Content" },
      isJson ? renderJson(indent(shown)) : renderText(shown),
    ),
  );
  openDialog({ title, body, isWide: true });
}
