/** The part of a stream that the viewer holds in memory. */

import { positionOf } from "./reader.js";

const MAX_BYTES = 3 * 1024 * 1024;
const MAX_PAGES = 5000;
/** Eviction frees more than it must, because the rows are rebuilt after each one. */
const EVICTION_TARGET = 0.7;
/** The page on screen must survive the arrival of its neighbor, however large both are. */
const MIN_PAGES = 2;

/**
 * A bounded run of consecutive pages. Adding a page at one end evicts pages at the other.
 *
 * Each page gets a `key`: the number of body bytes between the first page that was loaded and this one. It is negative
 * for older pages. Rows derive their identity from it, because JSON messages have no offsets of their own.
 */
export class PageWindow {
  /** @type {(import("./reader.js").Page & {key: number})[]} */
  pages = [];
  #reader;
  #onChange;

  /**
   * @param {import("./reader.js").StreamReader} reader
   * @param {(change: "loaded" | "appended" | "moved") => void} onChange "appended" means that the last page is new and
   *     that no other page has changed.
   */
  constructor(reader, onChange) {
    this.#reader = reader;
    this.#onChange = onChange;
  }

  get lastPage() {
    return this.pages.at(-1) ?? null;
  }

  get hasOlder() {
    return this.pages.length > 0 && !this.pages[0].isAtStart;
  }

  get hasNewer() {
    return this.lastPage !== null && !this.lastPage.isUpToDate;
  }

  /** Whether retention has removed the data before the window. */
  get isTrimmed() {
    return this.pages.length > 0 && !this.hasOlder && positionOf(this.pages[0].startOffset) > 0;
  }

  /** Replace the window with the newest page. */
  async load(signal) {
    this.reset(await this.#reader.readLatest(signal));
  }

  /** Replace the window with `page`. */
  reset(page) {
    this.pages = [{ ...page, key: 0 }];
    this.#onChange("loaded");
  }

  /** Add the page that follows the window. Ignore it if the window has moved since the page was requested. */
  append(page) {
    const last = this.lastPage;
    if (!last || page.startOffset !== last.nextOffset) return;
    Object.assign(last, { isUpToDate: page.isUpToDate, isClosed: page.isClosed });
    if (page.nextOffset === last.nextOffset) return;
    last.isUpToDate = false;
    last.isClosed = false;
    this.pages.push({ ...page, key: last.key + last.bytes.length });
    const excess = this.#countExcess(this.pages);
    this.pages.splice(0, excess);
    this.#onChange(excess ? "moved" : "appended");
  }

  /** Read and add the page after the window. */
  async loadNewer(signal) {
    if (this.lastPage) this.append(await this.#reader.readAfter(this.lastPage.nextOffset, signal));
  }

  /** Read and add the page before the window. */
  async loadOlder(signal) {
    const first = this.pages[0];
    const page = await this.#reader.readBefore(first.startOffset, signal).catch((error) => {
      if (error.code !== "offset_gone") throw error;
    });
    if (first !== this.pages[0]) return;
    if (page) {
      this.pages.unshift({ ...page, key: first.key - page.bytes.length });
      this.pages.length -= this.#countExcess(this.pages.toReversed());
    } else {
      first.isAtStart = true;
    }
    this.#onChange("moved");
  }

  /** Return how many pages to evict from the front of `pages`. */
  #countExcess(pages) {
    let bytes = pages.reduce((sum, page) => sum + page.bytes.length, 0);
    let count = 0;
    const usage = () => Math.max(bytes / MAX_BYTES, (pages.length - count) / MAX_PAGES);
    if (usage() <= 1) return 0;
    while (usage() > EVICTION_TARGET && pages.length - count > MIN_PAGES) bytes -= pages[count++].bytes.length;
    return count;
  }
}
