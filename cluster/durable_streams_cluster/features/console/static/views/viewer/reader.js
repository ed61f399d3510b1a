/**
 * Reads of one stream, a page at a time.
 *
 * Live reads use long-polling instead of SSE. SSE cannot carry every byte of a text stream, and the server would push
 * pages faster than the browser can render them.
 */

import { ApiError, overNetwork, request, streamPath } from "../../lib/api.js";

/** The history that the response view reads. The server's `view=state`, which the table reads, has the same limit. */
export const MAX_HISTORY_BYTES = 8 * 1024 * 1024;
/** Messages per page of history. A stream that is not JSON counts appends. */
const HISTORY_PAGE_MESSAGES = 300;
const FORWARD_PAGE_MESSAGES = 2000;
/** The largest `tail` that the server accepts. */
const MAX_TAIL_MESSAGES = 10_000;
/** Longer than the server's default long-poll timeout of 30 seconds. It detects a node that vanished silently. */
const TIMEOUT_MS = 45_000;

/**
 * @typedef {object} Page
 * @property {Uint8Array} bytes The response body.
 * @property {string} startOffset
 * @property {string} nextOffset
 * @property {boolean} isAtStart The stream retains nothing before this page.
 * @property {boolean} isUpToDate The page ended at the tail when it was read.
 * @property {boolean} isClosed The page is the last one of a closed stream.
 */

/** Return the byte position of an offset. */
export function positionOf(offset) {
  return Number(offset.split("_")[1]);
}

/** Source of the pages of one stream. Each `read` method resolves to a {@link Page}, or rejects with an ApiError. */
export class StreamReader {
  #route;
  /** @type {?string} */
  #cursor = null;

  constructor(path) {
    this.#route = streamPath(path);
  }

  /** Read the newest page. A plain `tail` read could start 16 MiB back, so this finds the tail and reads backwards. */
  async readLatest(signal) {
    const tail = await this.#read({ tail: 0 }, signal);
    if (tail.isAtStart) return tail;
    const page = await this.readBefore(tail.nextOffset, signal);
    return { ...page, isUpToDate: true, isClosed: tail.isClosed };
  }

  /** Read the newest 8 MiB of the stream as consecutive pages. */
  async readHistory(signal) {
    const pages = [await this.#read({ tail: 0 }, signal)];
    for await (const page of this.readOlder(pages[0], signal)) pages.unshift(page);
    return pages;
  }

  /** Yield the pages before `newestPage`, backwards, up to 8 MiB before its end. JSON rounds up to a whole append. */
  async *readOlder(newestPage, signal) {
    const startPosition = positionOf(newestPage.nextOffset) - MAX_HISTORY_BYTES;
    let page = newestPage;
    while (!page.isAtStart && positionOf(page.startOffset) > startPosition) {
      const before = page.startOffset;
      const query = { tail: MAX_TAIL_MESSAGES, tail_bytes: positionOf(before) - startPosition, before };
      page = await this.#read(query, signal);
      yield page;
    }
  }

  /** Read the page that ends at `offset`. */
  readBefore(offset, signal) {
    return this.#read({ tail: HISTORY_PAGE_MESSAGES, before: offset }, signal);
  }

  /** Read the page that starts at `offset`. If `isLive`, the server waits for data. The page can be empty. */
  async readAfter(offset, signal, { isLive = false } = {}) {
    const live = isLive && { live: "long-poll", cursor: this.#cursor };
    const page = await this.#read({ offset, limit: FORWARD_PAGE_MESSAGES, ...live }, signal);
    return { ...page, startOffset: offset };
  }

  /** Read the page that starts at `{offset}` or at the time `{since}`. */
  async readFrom(start, signal) {
    const page = await this.#read({ ...start, limit: HISTORY_PAGE_MESSAGES }, signal);
    return { ...page, isAtStart: page.isAtStart || positionOf(page.startOffset) === 0 };
  }

  /** List the offsets, times and message counts of the next appends after `offset`. */
  async listAppends(offset, signal) {
    const { bytes } = await this.#read({ view: "appends", offset }, signal);
    return JSON.parse(new TextDecoder().decode(bytes));
  }

  /** Read the current rows of a state stream, as one change event per row. */
  readState(signal) {
    return this.#read({ view: "state" }, signal);
  }

  async #read(query, signal) {
    const signalWithTimeout = AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]);
    const response = await request(this.#route, { query, signal: signalWithTimeout }).catch((error) => {
      if (error.name !== "TimeoutError") throw error;
      throw new ApiError({ status: 0, code: "timeout", message: "The server did not respond." });
    });
    const bytes = new Uint8Array(await overNetwork(response.arrayBuffer(), signal));
    signal.throwIfAborted();
    const { headers } = response;
    this.#cursor = headers.get("Stream-Cursor") ?? this.#cursor;
    return {
      bytes,
      startOffset: headers.get("Stream-Start-Offset") ?? "",
      nextOffset: headers.get("Stream-Next-Offset") ?? "",
      isAtStart: headers.has("Stream-At-Start"),
      isUpToDate: headers.has("Stream-Up-To-Date"),
      isClosed: headers.has("Stream-Closed"),
    };
  }
}
