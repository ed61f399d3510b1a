/** The search field of a list. */

import { h } from "../lib/dom.js";
import { icon } from "./icon.js";

/** Return `input` with a search icon and a hint for the `/` shortcut. The caller registers the shortcut. */
export function searchField(input) {
  return h("div", { class: "search-field" }, icon("search"), input, h("kbd", "/"));
}
