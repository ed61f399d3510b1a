/** Brief notifications, which screen readers announce. */

import { h } from "../lib/dom.js";
import { icon } from "./icon.js";

const DURATION_MS = 5000;

/**
 * Show a message for a few seconds.
 *
 * @param {string} message
 * @param {"success" | "warning" | "danger"} tone
 */
export function toast(message, tone = "success") {
  const symbol = icon(tone === "success" ? "check" : "alert");
  const element = h("div", { class: ["toast", `tone-${tone}`] }, symbol, h("span", message));
  document.getElementById("toasts")?.append(element);
  setTimeout(() => element.remove(), DURATION_MS);
}
