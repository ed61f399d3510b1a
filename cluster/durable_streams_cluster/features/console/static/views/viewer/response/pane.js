/** The views of joined text: AI responses, or a job's log. They do not depend on the window of the other views. */

import { banner, emptyState } from "../../../components/states.js";
import { h, replace } from "../../../lib/dom.js";
import { MAX_HISTORY_BYTES, positionOf } from "../reader.js";
import { ROW_HEIGHT_PX } from "../virtual-list.js";

const NOTICES = {
  trimmed: "The start is missing, because the stream was trimmed.",
  tooLong: "The start is not shown, because the stream exceeds 8 MiB. Use the JSON view to read older chunks.",
  tooManyParts: "The start is not shown, because the text has too many parts. Use the JSON view to read older chunks.",
};

/** The joined text of the newest chunks. It is a model for `follow`. */
class ResponseModel {
  /** @type {?import("../reader.js").Page} */
  lastPage = null;
  text;
  #firstPage;
  #reader;
  #createText;
  #onChange;

  constructor(reader, createText, onChange) {
    this.#reader = reader;
    this.#createText = createText;
    this.#onChange = onChange;
  }

  /** Whether live chunks have doubled the history, so that only a reload keeps the memory bounded. */
  get needsReload() {
    if (!this.lastPage) return false;
    return positionOf(this.lastPage.nextOffset) - positionOf(this.#firstPage.nextOffset) > 2 * MAX_HISTORY_BYTES;
  }

  /** The explanation of why the text lacks its start, or null if it is whole. */
  get notice() {
    if (this.text.parts.hasDroppedParts) return NOTICES.tooManyParts;
    if (this.text.isCompacted) return null;
    if (!this.#firstPage.isAtStart) return NOTICES.tooLong;
    return positionOf(this.#firstPage.startOffset) > 0 ? NOTICES.trimmed : null;
  }

  /** Replace the text with that of the stream's newest 8 MiB. */
  async load(signal) {
    const pages = await this.#reader.readHistory(signal);
    this.#firstPage = pages[0];
    this.text = this.#createText();
    this.#add(pages);
  }

  /** Add the text of the page that follows `lastPage`. */
  append(page) {
    this.#add([page]);
  }

  #add(pages) {
    for (const page of pages) this.text.add(page);
    this.lastPage = pages.at(-1);
    this.#onChange();
  }
}

/** The text in a box that stays at its end until the user scrolls back. */
export class ResponsePane {
  #notice = h("div");
  #text = h("div");
  #content = h("div", { class: "stack" }, this.#notice, this.#text);
  #box = h("div", { class: "viewer-response", tabindex: "0", role: "region" }, this.#content);
  #empty;
  /** @type {?boolean} Null until the first load. */
  #isPinned = null;
  #scrollTop = 0;

  /**
   * @param {object} options
   * @param {import("../reader.js").StreamReader} options.reader
   * @param {string} options.label
   * @param {string} options.description What the view shows, for a stream without such text.
   * @param {() => import("./text.js").ResponseText | import("./job-log.js").JobLog} options.createText
   * @param {AbortSignal} options.signal
   */
  constructor({ reader, label, description, createText, signal }) {
    this.model = new ResponseModel(reader, createText, () => this.#render());
    this.#box.setAttribute("aria-label", label);
    this.#empty = emptyState({ icon: "streams", title: "No text", message: description });
    this.element = h("div", { class: "viewer-pane" }, this.#box);
    this.#box.addEventListener("scroll", () => this.#handleScroll());
    const observer = new ResizeObserver(() => this.#isPinned && this.scrollToEnd());
    observer.observe(this.#content);
    signal.addEventListener("abort", () => observer.disconnect());
  }

  /** Show the newest text, and stay there. */
  scrollToEnd() {
    this.#isPinned = true;
    this.#box.scrollTop = this.#box.scrollHeight;
  }

  #render() {
    const { text, notice, lastPage } = this.model;
    this.#isPinned ??= !lastPage?.isClosed; // A finished response is read from its start.
    this.#notice.hidden = !notice;
    if (notice && notice !== this.#notice.textContent) replace(this.#notice, banner("warning", notice));
    const content = text.parts.isEmpty ? this.#empty : text.parts.element;
    if (content !== this.#text.firstChild) replace(this.#text, content);
  }

  #handleScroll() {
    const { scrollTop, scrollHeight, clientHeight } = this.#box;
    // The text may have grown since `scrollToEnd`, so only a movement towards the start unpins the box.
    if (scrollHeight - clientHeight - scrollTop < ROW_HEIGHT_PX) this.#isPinned = true;
    else if (scrollTop < this.#scrollTop) this.#isPinned = false;
    this.#scrollTop = scrollTop;
  }
}
