/**
 * The notice that a view's data is out of date. A status must not outlive its source.
 *
 * While the notice shows, each badge, tile and `liveValue` of the view reads "Unknown", and each `.live-detail` is
 * hidden. The view restores them by rendering its next data, with `patch` or from scratch.
 */

import { h } from "../lib/dom.js";
import { patch } from "../lib/patch.js";
import { banner } from "./states.js";

/** Wrap a value that is true only at the time of the update, such as the name of the leader. */
export function liveValue(content) {
  return h("span", { class: "live-value" }, content);
}

export class StaleNotice {
  element = h("div", { hidden: true });
  #view;
  #updatedAt = new Date();

  /** @param {Element} view The element that contains the statuses. */
  constructor(view) {
    this.#view = view;
  }

  /** Report that an update has failed. */
  show(error) {
    const message = `Not updated since ${this.#updatedAt.toLocaleTimeString()}. ${error.message}`;
    patch(this.element, banner("warning", message));
    this.element.hidden = false;
    this.maskStatuses();
  }

  /** Report that an update has succeeded. */
  hide() {
    this.#updatedAt = new Date();
    this.element.hidden = true;
  }

  /** Mask the statuses if the notice shows. A view calls this after it has rendered its old data again. */
  maskStatuses() {
    if (this.element.hidden) return;
    const select = (selector) => this.#view.querySelectorAll(selector);
    for (const badge of select(".badge")) badge.className = "badge tone-neutral";
    for (const value of select(".badge, .stat-value, .live-value")) patch(value, new Text("Unknown"));
    for (const detail of select(".badge + .badge, .stat-hint, .live-detail")) detail.toggleAttribute("hidden", true);
  }
}
