// The base classes of the reads that share a multiplexed request.

/** @import { ReadError } from "./errors.js" */
/** @import { Multiplexer } from "./multiplexer.js" */

/** The size that an entry's ID and its separators add to a request. */
export const ENTRY_OVERHEAD = 20;
/** The limit, in characters, on what is queued for one consumer, and on what is received for removed reads. */
export const MAX_BUFFERED = 1 << 20;
/** The size at which an event counts against that limit, in addition to its data. */
const EVENT_OVERHEAD = 100;

/** An entry of a multiplexed request. */
export class Entry {
  /** The size of the entry when it was last measured. */
  entryBytes = 0;
  /** @type {(() => void) | undefined} */
  #leave;

  /** @param {(entryBytes: number) => Multiplexer} getMultiplexer */
  constructor(getMultiplexer) {
    this.getMultiplexer = getMultiplexer;
  }

  /**
   * Return the JSON object that resumes after the last queued event.
   * @returns {object}
   */
  toEntry() {
    throw new Error("a subclass must implement toEntry");
  }

  /**
   * Note a failure that is being retried.
   * @param {Error} _error
   * @param {string} [_url] The stream under a prefix that it affects.
   */
  handleRetry(_error, _url) {}

  measureEntry() {
    this.entryBytes = JSON.stringify(this.toEntry()).length + ENTRY_OVERHEAD;
    return this.entryBytes;
  }

  subscribe() {
    this.#leave ??= this.getMultiplexer(this.measureEntry()).add(this);
  }

  unsubscribe() {
    this.#leave?.();
    this.#leave = undefined;
  }

  /** Move to a multiplexer whose request is small enough for the entry. */
  move() {
    this.#leave?.();
    this.#leave = undefined;
    this.subscribe();
  }
}

/**
 * An entry with the queue of its consumer.
 *
 * A read whose queue is full leaves the request, so that it does not block the others. It rejoins when the
 * queue is empty.
 * @template Item
 */
export class Read extends Entry {
  hasEnded = false;
  /** @type {ReadError | undefined} */
  error;
  /** @type {{item: Item, size: number}[]} */
  queue = [];
  /** Makes a pending `next` return. */
  wake = () => {};
  #queuedSize = 0;

  /** @param {Item} item */
  push(item, dataSize = 0) {
    const size = dataSize + EVENT_OVERHEAD;
    // One large append does not count as a backlog, or each would reopen the request.
    if (this.#queuedSize > MAX_BUFFERED) this.unsubscribe();
    this.queue.push({ item, size });
    this.#queuedSize += size;
    this.wake();
  }

  /** Return the next item, or undefined if the read has ended or `wake` was called. */
  async next() {
    if (this.queue.length === 0 && !this.hasEnded) {
      this.subscribe();
      await new Promise((resolve) => (this.wake = () => resolve(undefined)));
    }
    const head = this.queue.shift();
    this.#queuedSize -= head?.size ?? 0;
    return head?.item;
  }

  /** @param {ReadError} [error] */
  end(error) {
    this.hasEnded = true;
    this.error ??= error;
    this.unsubscribe();
    this.wake();
  }
}

/**
 * Yield the items of a read until it ends or the signal aborts.
 * @template Item
 * @param {Read<Item>} read
 * @param {AbortSignal} [signal]
 * @returns {AsyncGenerator<Item, void, void>}
 */
export async function* iterate(read, signal) {
  if (signal?.aborted) return;
  const end = () => read.end();
  signal?.addEventListener("abort", end);
  try {
    while (true) {
      const item = await read.next();
      if (!item || signal?.aborted) break;
      yield item;
    }
    if (read.error && !signal?.aborted) throw read.error;
  } finally {
    signal?.removeEventListener("abort", end);
    end();
  }
}

/**
 * Return the URL of a path or a prefix. Without base64, SSE would change the line breaks of text, and break a
 * character that two appends share.
 * @param {string} path
 */
export function toEntryUrl(path) {
  return `${encodePath(path)}?data_encoding=base64`;
}

/** @param {string} path */
export function encodePath(path) {
  return path.split("/").map(encodeURIComponent).join("/");
}
