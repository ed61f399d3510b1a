// Batches of messages, and the search of a failed batch for the message that has caused the failure. The rules are
// those of the Python SDK's `subscriptions.batches`.
//
// A batch starts within an append, and may continue with whole appends. Only the failure of a single message counts as
// an attempt. After any other, a narrowing limits the batches until the failed one's messages, the suspects, are done:
//
//   The batch             Next batches
//   Throws or times out   Half of the suspects, so the search takes a logarithmic number of calls
//   Loses its worker      Single messages, so the search kills no further worker
//
// A running batch is stored as a narrowing whose limit is its size, so the next worker can tell it from a single message.
import { joinMessages } from "./append-page.js";
import { parseJson } from "./requests.js";

/** @import { AppendPage } from "./append-page.js" */
/** @import { Append } from "./appends.js" */

/** @typedef {{suspects: number, limit: number}} Narrowing */

/** The server's limit for the messages of one read. */
export const MAX_BATCH_SIZE = 10_000;

/**
 * @typedef {object} Messages Consecutive messages of one stream.
 * @property {Uint8Array} data For a JSON stream, an array of the messages. Otherwise, their concatenation.
 * @property {() => any[]} json Parses each message.
 * @property {() => Uint8Array[]} messages Returns each message, which is an append unless the stream holds JSON.
 */

export const NO_NARROWING = { suspects: 0, limit: 0 };
const INDEX_DIGITS = 10;
const POSITION = /^(\d{16}_\d{16}_\d{10})?$/;

/** The largest batch within the limits. It has at least one message, unless the first append has no further one. */
export class Batch {
  #first;
  #index;

  /**
   * @param {Append} first
   * @param {number} index The number of its messages that are processed.
   * @param {AppendPage | undefined} following The appends after it, if they are known.
   * @param {number} maxMessages
   * @param {number} maxBytes
   */
  constructor(first, index, following, maxMessages, maxBytes) {
    this.#first = first;
    this.#index = index;
    /** The number of the first append's messages that are processed after this batch. */
    this.endIndex = Math.max(index, Math.min(index + maxMessages, first.messageCount));
    while (this.endIndex > index + 1 && first.range(index, this.endIndex).length > maxBytes) this.endIndex--;
    this.count = this.endIndex - index;

    let lastIndex = this.endIndex - 1;
    let appendCount = 0;
    if (following && this.count > 0 && this.endIndex === first.messageCount) {
      let freeBytes = maxBytes - first.range(index, this.endIndex).length;
      for (; appendCount < following.length && this.count < maxMessages; appendCount++) {
        const messageCount = following.countMessages(appendCount);
        freeBytes -= following.sizeOf(appendCount);
        if (freeBytes < 0 || this.count + messageCount > maxMessages) break;
        this.count += messageCount;
        lastIndex = messageCount - 1;
      }
    }
    this.rest = appendCount > 0 ? following?.take(appendCount) : undefined;
    this.nextOffset = (this.rest ?? first).nextOffset;
    this.position = formatPosition(this.nextOffset, lastIndex);
  }

  /**
   * Return the messages whose position is greater.
   * @param {string} position
   * @returns {Messages}
   */
  after(position) {
    if (!POSITION.test(position)) {
      throw new TypeError(`invalid position ${position}: expected that of a work item, or an empty string`);
    }
    const { isJson, nextOffset } = this.#first;
    const messages = () => this.#listAfter(position);
    const ranges = position < formatPosition(nextOffset, this.#index) ? this.#listRanges() : messages();
    const data = joinMessages(ranges, isJson);
    return { data, json: () => (isJson ? parseJson(data) : messages().map(parseJson)), messages };
  }

  #listRanges() {
    const ranges = [this.#first.range(this.#index, this.endIndex)];
    return this.rest ? [...ranges, this.rest.range(0, this.rest.length)] : ranges;
  }

  /** @param {string} position */
  #listAfter(position) {
    const messages = listMessages(this.#first, this.#index, this.endIndex, position);
    const { rest } = this;
    for (let index = 0; rest && index < rest.length; index++) {
      if (position === "" && !this.#first.isJson) {
        messages.push(rest.range(index, index + 1));
      } else {
        const append = rest.append(index);
        messages.push(...listMessages(append, 0, append.messageCount, position));
      }
    }
    return messages;
  }
}

/** @param {Batch} batch A batch of several messages that has thrown. */
export function narrowAfterFailure({ count }) {
  return { suspects: count, limit: Math.ceil(count / 2) };
}

/** @type {(narrowing: Narrowing, batch: Batch) => Narrowing} */
export function narrowAfterSuccess(narrowing, { count }) {
  const suspects = narrowing.suspects - count;
  return suspects > 0 ? { suspects, limit: Math.min(narrowing.limit, Math.ceil(suspects / 2)) } : NO_NARROWING;
}

/** @type {(append: Append, start: number, stop: number, after: string) => Uint8Array[]} */
function listMessages(append, start, stop, after) {
  const indexes = Array.from({ length: stop - start }, (_, count) => start + count);
  const later = indexes.filter((index) => formatPosition(append.nextOffset, index) > after);
  return later.map((index) => append.message(index));
}

/** @type {(nextOffset: string, index: number) => string} */
function formatPosition(nextOffset, index) {
  return `${nextOffset}_${String(index).padStart(INDEX_DIGITS, "0")}`;
}
