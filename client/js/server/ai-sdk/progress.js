// Progress updates: the chunks that live pages need, but that are transient or that a later chunk can replace.

/** @import { Chunk } from "./messages.js" */

/** The approximate size of a message at which its response fails, so that it leaves room in its chat. */
const MAX_RESPONSE_BYTES = 32 * 2 ** 20;
/** The size of all chunks at which a response fails. It bounds a source that sends progress updates forever. */
const MAX_STREAMED_BYTES = 512 * 2 ** 20;

/** @param {Chunk} chunk */
export const isTransient = (chunk) => chunk.type.startsWith("data-") && Boolean(chunk.transient);

/**
 * Return the key that a progress update shares with those that replace it, or undefined for any other chunk.
 * @param {Chunk} chunk
 */
export function progressKeyOf(chunk) {
  if (isTransient(chunk)) return "transient";
  if (chunk.type.startsWith("data-") && chunk.id !== undefined) return JSON.stringify([chunk.type, chunk.id]);
  if (chunk.type === "tool-output-available" && chunk.preliminary) return JSON.stringify([chunk.toolCallId]);
  return undefined;
}

/** The size limits of one response. */
export class ResponseMeter {
  #streamedBytes = 0;
  #replacedBytes = 0;
  /** @type {Map<string, number>} The size of the newest progress update, by key. */
  #progressBytes = new Map();

  get hasProgress() {
    return this.#progressBytes.size > 0;
  }

  /**
   * @param {Chunk} chunk
   * @param {number} sizeBytes
   * @throws {RangeError} The response exceeds a limit.
   */
  add(chunk, sizeBytes) {
    this.#streamedBytes += sizeBytes;
    const key = progressKeyOf(chunk);
    if (key !== undefined) {
      this.#replacedBytes += this.#progressBytes.get(key) ?? 0;
      this.#progressBytes.set(key, sizeBytes);
    }
    if (this.#streamedBytes - this.#replacedBytes > MAX_RESPONSE_BYTES) {
      throw new RangeError(`the response exceeds ${MAX_RESPONSE_BYTES} bytes; refer to large files by URL`);
    }
    if (this.#streamedBytes > MAX_STREAMED_BYTES) {
      throw new RangeError(`the response has streamed over ${MAX_STREAMED_BYTES} bytes; send fewer progress updates`);
    }
  }
}
