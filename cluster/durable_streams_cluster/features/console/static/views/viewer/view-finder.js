/** The search for the views that only some streams have: the table, the response and the log. */

import { backOff } from "../../lib/api.js";
import { hasJobLog } from "./response/job-log.js";
import { hasResponseChunks } from "./response/text.js";
import { hasChangeEvents } from "./state-rows.js";

/** A field of a chunk, a state event or a job, or a line of a server-sent event. Other streams are not worth a search. */
const PROTOCOL_HINT = /"(type|choices|headers|\$attempt)"\s*:|^(data:|: )/m;

/** A finder that reports each view for which a stream has content. */
export class ViewFinder {
  #options;
  /** @type {Set<"table" | "response" | "log">} */
  #missingViews;
  #searchedPages = new WeakSet();
  #hasSearchedHistory = false;

  /**
   * @param {object} options
   * @param {import("./reader.js").StreamReader} options.reader
   * @param {boolean} options.isJson
   * @param {AbortSignal} options.signal
   * @param {(view: "table" | "response" | "log") => void} options.onFound
   */
  constructor(options) {
    this.#options = options;
    this.#missingViews = new Set(options.isJson ? ["table", "response", "log"] : ["response"]);
  }

  /** Search the loaded pages. After the first ones, also search the history that the views would read. */
  search(pages) {
    for (const page of pages) this.#searchPage(page);
    if (this.#hasSearchedHistory) return;
    this.#hasSearchedHistory = true;
    const [first] = pages;
    const mayHaveChunks = PROTOCOL_HINT.test(new TextDecoder().decode(first.bytes));
    if (this.#missingViews.size > 0 && mayHaveChunks) this.#searchHistory(first);
  }

  #searchPage(page) {
    if (this.#searchedPages.has(page)) return;
    this.#searchedPages.add(page);
    const { isJson } = this.#options;
    if (this.#missingViews.has("table") && hasChangeEvents(page)) this.#report("table");
    if (this.#missingViews.has("response") && hasResponseChunks(page, isJson)) this.#report("response");
    if (this.#missingViews.has("log") && hasJobLog(page)) this.#report("log");
  }

  #report(view) {
    this.#missingViews.delete(view);
    this.#options.onFound(view);
  }

  async #searchHistory(newestPage) {
    const { reader, signal } = this.#options;
    for (let failures = 0; !signal.aborted; failures++) {
      try {
        for await (const page of reader.readOlder(newestPage, signal)) {
          this.#searchPage(page);
          if (this.#missingViews.size === 0) break;
        }
        return;
      } catch (error) {
        if (!error.isTransient) return; // The live tail reports a deletion or a refused token.
        await backOff(error, failures, signal).catch(() => {}); // An abort ends the loop.
      }
    }
  }
}
