/** The time and offsets of records. They are fetched only for pages on screen, so they never delay the live tail. */

import { backOff } from "../../lib/api.js";
import { positionOf } from "./reader.js";
import { MAX_ROWS_PER_PAGE, splitMessages } from "./rows.js";

const MAX_RETRIES = 5;

/** @typedef {{offset: string, nextOffset: string, time: string, messages: number}} Append */

/** A cache of the appends that each page consists of. */
export class AppendIndex {
  #appendsByPage = new WeakMap();
  #options;

  /** @param {{reader: import("./reader.js").StreamReader, isJson: boolean, signal: AbortSignal}} options */
  constructor(options) {
    this.#options = options;
  }

  /**
   * Find the append in which a record starts.
   * @returns {Promise<Append | undefined>} Undefined if the server is unreachable or no longer has the page.
   */
  async find({ page, index, address }) {
    if (!this.#appendsByPage.has(page)) this.#appendsByPage.set(page, this.#fetch(page));
    const appends = await this.#appendsByPage.get(page).catch((error) => {
      if (error.isTransient) this.#appendsByPage.delete(page);
      return [];
    });
    if (!this.#options.isJson) return appends.find((append) => address < positionOf(append.nextOffset));
    let count = 0;
    for (const append of appends) {
      count += append.messages;
      if (index < count) return append;
    }
    return undefined;
  }

  async #fetch(page) {
    const end = positionOf(page.nextOffset);
    const appends = [];
    let offset = page.startOffset;
    while (offset && positionOf(offset) < end) {
      const batch = await this.#listWithRetries(offset);
      appends.push(...batch.filter((append) => positionOf(append.nextOffset) <= end));
      offset = batch.at(-1)?.nextOffset;
    }
    if (!this.#options.isJson) return appends;
    // After a compaction, the appends no longer line up with the messages that were read before it.
    const count = appends.reduce((sum, append) => sum + append.messages, 0);
    return Math.min(count, MAX_ROWS_PER_PAGE + 1) === splitMessages(page).length ? appends : [];
  }

  async #listWithRetries(offset) {
    const { reader, signal } = this.#options;
    for (let failures = 0; ; failures++) {
      try {
        return await reader.listAppends(offset, signal);
      } catch (error) {
        if (!error.isTransient || failures === MAX_RETRIES) throw error;
        await backOff(error, failures, signal);
      }
    }
  }
}
