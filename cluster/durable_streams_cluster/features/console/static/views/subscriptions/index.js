/** The subscriptions view. */

import { loadStyles } from "../../lib/dom.js";
import { renderDetail } from "./detail.js";
import { renderList } from "./list.js";

await loadStyles(new URL("./subscriptions.css", import.meta.url));

/** Render `#/subscriptions` or `#/subscriptions/<id>`. */
export function render(context) {
  return context.path ? renderDetail(context) : renderList(context);
}
