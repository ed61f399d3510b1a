/** The building blocks of a page. */

import { h } from "../lib/dom.js";

/** @import { Child } from "../lib/dom.js" */

/** @typedef {"neutral" | "accent" | "success" | "warning" | "danger"} Tone */

/**
 * Create the heading of a view, and set the title of the browser tab.
 *
 * @param {{title: string | Node, subtitle?: Child, breadcrumbs?: {label: string, href: string}[],
 *   badges?: Child, actions?: Child}} options
 */
export function pageHeader({ title, subtitle, breadcrumbs = [], badges, actions }) {
  const heading = h("h1", title);
  heading.ariaLabel = title instanceof Node ? heading.textContent : null;
  document.title = `${heading.textContent} · Durable Streams`;
  const crumbs = breadcrumbs.map(({ label, href }) => h("li", href ? h("a", { href }, label) : label));
  return h(
    "header",
    { class: "page-header" },
    h(
      "div",
      { class: "page-heading" },
      crumbs.length > 0 && h("nav", { "aria-label": "Breadcrumb" }, h("ol", { class: "breadcrumbs" }, crumbs)),
      h("div", { class: "row" }, heading, badges),
      subtitle ? h("p", { class: "muted" }, subtitle) : null,
    ),
    h("div", { class: "toolbar" }, actions),
  );
}

/**
 * Create a bordered section. With `isFlush`, its content has no padding, as a table needs.
 * @param {{title?: string, actions?: Child, isFlush?: boolean}} options
 * @param {...Child} children
 */
export function card({ title, actions, isFlush = false }, ...children) {
  return h(
    "section",
    { class: "card" },
    title ? h("div", { class: "card-header" }, h("h2", title), h("div", { class: "toolbar" }, actions)) : null,
    h("div", { class: ["card-body", isFlush && "card-flush"] }, children),
  );
}

/**
 * Create a short status label.
 *
 * @param {string} text
 * @param {Tone} tone
 */
export function badge(text, tone = "neutral") {
  return h("span", { class: ["badge", `tone-${tone}`] }, text);
}

/** Create a tile with one prominent value. */
export function stat({ label, value, hint }) {
  return h(
    "div",
    { class: "card stat" },
    h("div", { class: "stat-label" }, label),
    h("div", { class: "stat-value" }, value),
    hint ? h("div", { class: "stat-hint" }, hint) : null,
  );
}

/** Create a list of `[term, value]` pairs. Entries that are null or false are omitted. */
export function properties(entries) {
  const rows = entries.filter(Boolean).map(([term, value]) => [h("dt", term), h("dd", value)]);
  return h("dl", { class: "properties" }, rows);
}
