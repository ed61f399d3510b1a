/** Buttons. */

import { h } from "../lib/dom.js";
import { icon as createIcon } from "./icon.js";

/** @typedef {"primary" | "danger" | "ghost"} Variant */

/**
 * Create a button. Further options, such as `onclick` and `disabled`, go to the element.
 *
 * @param {{label: string, icon?: string, variant?: Variant, isIconOnly?: boolean, [name: string]: unknown}} options
 */
export function button({ label, icon, variant, isIconOnly = false, class: extraClass, ...props }) {
  const classes = ["button", variant && `button-${variant}`, isIconOnly && "button-icon", extraClass];
  const name = isIconOnly && { "aria-label": label, title: label };
  const content = [icon && createIcon(icon), !isIconOnly && label];
  return h("button", { type: "button", class: classes, ...name, ...props }, content);
}
