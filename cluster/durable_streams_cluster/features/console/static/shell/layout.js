/** The frame around every view: the sidebar and the global keyboard shortcuts. */

import { button } from "../components/button.js";
import { icon } from "../components/icon.js";
import { moveRowFocus } from "../components/table.js";
import { token } from "../lib/api.js";
import { h, replace } from "../lib/dom.js";
import { currentRoute, href, navigate, onNavigate, refresh } from "../lib/router.js";
import { session } from "../lib/session.js";
import { addShortcut } from "../lib/shortcuts.js";
import { currentTheme, cycleTheme } from "../lib/theme.js";
import { allowedSections } from "../routes.js";
import { showPermissions, showShortcuts } from "./dialogs.js";
import { createOutlet } from "./outlet.js";

/** Create the console for the current session. It stops when `signal` aborts. */
export function createLayout({ signal, onSignIn, onSignOut }) {
  const outlet = createOutlet(signal);
  const navigation = createNavigation(signal);
  const theme = createThemeButton();
  addShortcut({ keys: "j", description: "Next row", run: () => moveRowFocus(outlet, 1), signal });
  addShortcut({ keys: "k", description: "Previous row", run: () => moveRowFocus(outlet, -1), signal });
  addShortcut({ keys: "t", description: "Switch the theme", run: () => theme.click(), signal });
  addShortcut({ keys: "?", description: "Show keyboard shortcuts", run: showShortcuts, signal });
  const sidebar = h(
    "header",
    { class: "sidebar" },
    button({ label: "Skip to content", class: "skip-link", onclick: () => outlet.focus() }),
    createBrand(),
    navigation,
    h(
      "div",
      { class: "sidebar-footer" },
      theme,
      sidebarButton("keyboard", "Shortcuts", showShortcuts),
      createAccountItems(onSignIn, onSignOut),
    ),
  );
  return h("div", { class: "layout" }, sidebar, outlet);
}

function createBrand() {
  const { kind, version } = session.server;
  return h(
    "a",
    { class: "brand", href: "#/" },
    h("img", { src: "logo.svg", alt: "", width: 28, height: 28 }),
    h("span", { class: "sidebar-label" }, h("strong", "Durable Streams"), h("small", `${kind} · v${version}`)),
  );
}

function createNavigation(signal) {
  const sections = allowedSections();
  const links = sections.map(({ id, label, keys }) => {
    addShortcut({ keys, description: `Go to ${label}`, run: () => navigate(href(id)), signal });
    const onclick = () => location.hash === href(id) && refresh(); // The browser ignores a link to the same fragment.
    return h("a", { class: "sidebar-item", href: href(id), onclick }, itemContent(id, label));
  });

  function markCurrent() {
    const { section } = currentRoute();
    for (const [index, link] of links.entries()) link.ariaCurrent = sections[index].id === section ? "page" : null;
  }

  markCurrent();
  onNavigate(markCurrent, signal);
  return h("nav", { "aria-label": "Main" }, links);
}

function createThemeButton() {
  const content = () => itemContent(currentTheme(), `Theme: ${currentTheme()}`);
  const element = h("button", { type: "button", class: "sidebar-item", onclick }, content());

  function onclick() {
    cycleTheme();
    replace(element, content());
  }

  return element;
}

function createAccountItems(onSignIn, onSignOut) {
  if (!session.isAuthEnabled) return h("p", { class: "sidebar-item" }, itemContent("info", "Authentication is off"));
  return [
    sidebarButton("lock", "Permissions", showPermissions),
    token.get() ? sidebarButton("sign-out", "Sign out", onSignOut) : sidebarButton("key", "Sign in", onSignIn),
  ];
}

function sidebarButton(iconName, label, onclick) {
  return h("button", { type: "button", class: "sidebar-item", onclick }, itemContent(iconName, label));
}

function itemContent(iconName, label) {
  return [icon(iconName), h("span", { class: "sidebar-label" }, label)];
}
