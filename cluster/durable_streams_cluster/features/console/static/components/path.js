/** Stream paths that fit on one line. */

import { h } from "../lib/dom.js";

/** Paths often differ only in a final ID, so their end always stays visible. */
const END_CHARS = 14;

/**
 * Return a path that is shortened in the middle if it does not fit. Selecting it still copies all of it.
 *
 * Screen readers separate the two parts, so the enclosing link or heading needs the path as its `aria-label`.
 */
export function pathLabel(path) {
  const characters = [...path];
  const start = characters.slice(0, -END_CHARS).join("");
  return h(
    "span",
    { class: "path", title: path, style: { "--end-width": `${END_CHARS}ch` } },
    start && h("span", { class: "truncate" }, start),
    path.slice(start.length),
  );
}
