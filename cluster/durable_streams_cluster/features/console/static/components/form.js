/** Form controls. */

import { h, uniqueId } from "../lib/dom.js";

/** @import { Child } from "../lib/dom.js" */

/**
 * Give an input, select or textarea a label and an optional hint.
 * @param {{label: Child, hint?: string}} options
 * @param {HTMLElement} control
 */
export function field({ label, hint }, control) {
  control.id ||= uniqueId("field");
  const hintId = `${control.id}-hint`;
  if (hint) control.setAttribute("aria-describedby", hintId);
  return h(
    "div",
    { class: "field" },
    h("label", { for: control.id }, label),
    control,
    hint ? h("p", { id: hintId, class: "field-hint" }, hint) : null,
  );
}
