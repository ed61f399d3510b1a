// The chunks of one append or of one write to a page, with adjacent deltas merged.

/** @typedef {Record<string, unknown>} Chunk */

/** The field that holds the text, for each type of chunk whose text readers concatenate. */
const TEXT_FIELDS = new Map([
  // UI message chunks
  ["text-delta", "delta"],
  ["reasoning-delta", "delta"],
  ["tool-input-delta", "inputTextDelta"],
  // AG-UI events
  ["TEXT_MESSAGE_CONTENT", "delta"],
  ["TEXT_MESSAGE_CHUNK", "delta"],
  ["REASONING_MESSAGE_CONTENT", "delta"],
  ["REASONING_MESSAGE_CHUNK", "delta"],
  ["TOOL_CALL_ARGS", "delta"],
  ["TOOL_CALL_CHUNK", "delta"],
]);

/**
 * Return one delta with the text of two, or undefined if a `ChunkBatch` would not merge them.
 * @template {Chunk} T
 * @param {T | undefined} first
 * @param {T} second
 * @returns {T | undefined}
 */
export function mergeDeltas(first, second) {
  const field = TEXT_FIELDS.get(String(second.type));
  if (!field || typeof first?.[field] !== "string" || typeof second[field] !== "string") return undefined;
  if (mergeKeyOf(first, field) !== mergeKeyOf(second, field)) return undefined;
  return { ...first, [field]: `${first[field]}${second[field]}` };
}

/**
 * @param {Chunk} chunk
 * @param {string} field
 */
function mergeKeyOf(chunk, field) {
  const isAgUiEvent = chunk.type === String(chunk.type).toUpperCase();
  return JSON.stringify({ ...chunk, [field]: undefined, timestamp: isAgUiEvent ? undefined : chunk.timestamp });
}

/** Serialized chunks. A delta is merged into the previous one if they differ only in text and in AG-UI's timestamp. */
export class ChunkBatch {
  /** The approximate size of the batch, in characters. */
  length = 0;
  /** @type {string[]} */
  #texts = [];
  /** @type {{mergeKey: string, head: string, text: string} | undefined} The last chunk, if it is a delta. */
  #delta;
  /** @type {Set<string>} The parts that have had text since the last chunk that was not a delta, in any batch. */
  #startedParts = new Set();

  /**
   * Add a chunk. It is serialized at once, because its source may change it later.
   * @param {Chunk} chunk
   * @returns {boolean} Whether the chunk has the first text of a part.
   */
  add(chunk) {
    const field = TEXT_FIELDS.get(String(chunk.type));
    if (field && typeof chunk[field] === "string") return this.#addDelta(chunk, field, chunk[field]);
    const text = JSON.stringify(chunk);
    this.#endDelta();
    this.#texts.push(text);
    this.length += text.length;
    this.#startedParts.clear();
    return false;
  }

  /** Remove all chunks, and return the JSON of each. */
  take() {
    this.#endDelta();
    this.length = 0;
    return this.#texts.splice(0);
  }

  /**
   * @param {Chunk} chunk
   * @param {string} field
   * @param {string} text
   */
  #addDelta(chunk, field, text) {
    const mergeKey = mergeKeyOf(chunk, field);
    if (this.#delta?.mergeKey !== mergeKey) {
      this.#endDelta();
      const head = `${JSON.stringify({ ...chunk, [field]: undefined }).slice(0, -1)},"${field}":`;
      this.#delta = { mergeKey, head, text: "" };
      this.length += head.length;
    }
    this.#delta.text += text;
    // An empty delta counts too, so that backpressure interrupts a source that never waits.
    this.length += Math.max(1, text.length);
    const part = `${chunk.type} ${chunk.toolCallId ?? chunk.messageId ?? chunk.id}`;
    if (text === "" || this.#startedParts.has(part)) return false;
    this.#startedParts.add(part);
    return true;
  }

  #endDelta() {
    if (!this.#delta) return;
    this.#texts.push(`${this.#delta.head}${JSON.stringify(this.#delta.text)}}`);
    this.#delta = undefined;
  }
}
