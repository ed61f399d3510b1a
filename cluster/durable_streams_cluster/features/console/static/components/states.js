/** What a view shows instead of data: loading, empty and error states, and banners. */

import { h } from "../lib/dom.js";
import { button } from "./button.js";
import { icon as createIcon } from "./icon.js";

/** @import { Child } from "../lib/dom.js" */
/** @import { Tone } from "./page.js" */

/** Create a spinner. It fades in after a moment, so that a fast response causes no flicker. */
export function loadingState(label = "Loading…") {
  return h("div", { class: "state state-loading", role: "status" }, h("span", { class: "spinner" }), label);
}

/**
 * Create a notice that there is nothing to show. The children say what to do next.
 * @param {{icon?: string, title: string, message?: string}} options
 * @param {...Child} children
 */
export function emptyState({ icon = "info", title, message }, ...children) {
  return h(
    "div",
    { class: "state" },
    h("span", { class: "state-icon" }, createIcon(icon)),
    h("h2", title),
    message ? h("p", { class: "muted" }, message) : null,
    children,
  );
}

/**
 * Create the description of an error, with a button that calls `onRetry` unless permission was denied.
 * @param {Error & {status?: number}} error
 * @param {{onRetry?: () => void}} [options]
 */
export function errorState(error, { onRetry } = {}) {
  const isDenied = error.status === 401 || error.status === 403;
  const retry = onRetry && !isDenied ? button({ label: "Try again", icon: "refresh", onclick: onRetry }) : null;
  const title = isDenied ? "Permission denied" : errorTitle(error);
  const element = emptyState({ icon: isDenied ? "lock" : "alert", title, message: error.message }, retry);
  element.classList.add(isDenied ? "tone-warning" : "tone-danger");
  element.role = "alert";
  return element;
}

/**
 * Create a message that spans its container.
 *
 * @param {Tone} tone
 * @param {...Child} children
 */
export function banner(tone, ...children) {
  return h(
    "div",
    { class: ["banner", `tone-${tone}`], role: tone === "danger" ? "alert" : "status" },
    createIcon(tone === "danger" || tone === "warning" ? "alert" : "info"),
    h("div", children),
  );
}

function errorTitle(error) {
  if (error.status === 404) return "Not found";
  if (error.status === 0) return "No connection";
  return error.isTransient ? "Temporarily unavailable" : "Something went wrong";
}
