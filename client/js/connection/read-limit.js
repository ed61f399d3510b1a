// Detection of a limit on live reads that keeps `follow` from reading its whole prefix.
// The Python SDK's `streams/read_limit.py` has the same rules.

import { ReadError } from "./errors.js";

/** @import { Control } from "./fetch.js" */

/** The limits that one prefix can fill for as long as its streams are open. */
const LASTING_LIMITS = ["live_reads", "unauthenticated_reads"];
/** It outlasts the reads of a dead connection, which a server counts for up to 52 s after the client has reconnected. */
const MAX_WAIT_S = 55;

/**
 * A tracker of the reads that such a limit refuses.
 *
 * A refusal alone is no failure, because each closed stream frees its read once it has been delivered. The wait
 * therefore starts again with each page of a stream that is closed or may turn out to be.
 */
export class ReadLimitMonitor {
  /** @type {Map<string | null, ReadError>} The errors of the waiting reads, by path. The prefix has the key null. */
  #refusals = new Map();
  /** @type {Set<string>} The streams that were open when their reads reached the tail. */
  #livePaths = new Set();
  /** Whether such a stream has had a page in the current second. */
  #hasLivePage = false;
  #waitedS = 0;
  /** @type {ReturnType<typeof setInterval> | undefined} */
  #timer;
  #prefix;
  #read;

  /**
   * @param {string} prefix
   * @param {{queue: unknown[], end: (error: ReadError) => void}} read It is ended once reads have waited for too long.
   */
  constructor(prefix, read) {
    this.#prefix = prefix;
    this.#read = read;
  }

  /**
   * Record a transient error of a stream's read, or of the prefix if `path` is null.
   * @param {string | null} path
   * @param {Error} error
   */
  recordRetry(path, error) {
    if (error instanceof ReadError && error.status === 429) {
      if (!LASTING_LIMITS.includes(error.limit ?? "")) return;
      this.#refusals.set(path, error);
      this.#timer ??= setInterval(() => this.#countSecond(), 1000);
    } else if (path === null) {
      this.#refusals.clear(); // An outage must not look like a full limit.
    } else {
      this.#refusals.delete(path);
    }
  }

  /**
   * @param {string} path
   * @param {Control} control
   */
  recordPage(path, { upToDate, streamClosed }) {
    this.#refusals.delete(path);
    if (this.#livePaths.has(path) && !streamClosed) {
      this.#hasLivePage = true;
      return;
    }
    this.#waitedS = 0;
    if (upToDate && !streamClosed) this.#livePaths.add(path);
  }

  recordListed() {
    this.#refusals.delete(null);
  }

  /** @param {string} path A stream that was deleted or has failed. */
  forget(path) {
    this.#refusals.delete(path);
    this.#livePaths.delete(path);
  }

  stop() {
    clearInterval(this.#timer);
    this.#timer = undefined;
    this.#waitedS = 0;
  }

  #countSecond() {
    const [refusal] = this.#refusals.values();
    if (!refusal) return this.stop();
    // A consumer with a backlog may have left the request, and then does not learn that a wait has ended.
    if (this.#hasLivePage || this.#read.queue.length === 0) this.#waitedS++;
    this.#hasLivePage = false;
    if (this.#waitedS < MAX_WAIT_S) return;
    const { status, code, limit } = refusal;
    const message =
      `cannot follow every stream under "${this.#prefix}": the limit ${limit} has been full for ${MAX_WAIT_S} s ` +
      `(${refusal.message}); follow fewer streams, or use a token with a higher live-reads limit`;
    this.#read.end(new ReadError({ status, code, limit, message }));
  }
}
