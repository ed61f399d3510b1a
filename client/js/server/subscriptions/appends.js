// The messages of one append, and their dead letters. Checksums and letters have the formats of the Python worker.
import { ClusterError, createJsonStream } from "../cluster.js";
import { encodeUtf8 } from "../encoding.js";

const [QUOTE, BACKSLASH, COMMA, OPEN_ARRAY, CLOSE_ARRAY, OPEN_OBJECT, CLOSE_OBJECT] = encodeUtf8('"\\,[]{}');
/** The whitespace of JSON has this or a lower value. */
const SPACE = 0x20;
const CRC_TABLE = Int32Array.from({ length: 256 }, (_, byte) => {
  let crc = byte;
  for (let bit = 0; bit < 8; bit++) crc = crc & 1 ? 0xedb88320 ^ (crc >>> 1) : crc >>> 1;
  return crc;
});

/** @param {string} contentType */
export const isJsonType = (contentType) => /^application\/json\s*(;|$)/i.test(contentType);

/** One append. It holds any number of messages in a JSON stream, and one message in any other stream. */
export class Append {
  #body;
  /** The positions of the brackets and commas around the messages. Null unless the stream holds JSON. */
  #separators;

  /**
   * @param {{contentType: string, offset: string, nextOffset: string}} page The page of a read with `limit=1`.
   * @param {Uint8Array} body Its body.
   */
  constructor({ contentType, offset, nextOffset }, body) {
    this.#body = body;
    this.isJson = isJsonType(contentType);
    this.#separators = this.isJson ? findSeparators(body) : null;
    this.offset = offset;
    this.nextOffset = nextOffset;
  }

  /** Return a nonzero value that identifies the content, which compaction can change. */
  computeChecksum() {
    return crc32([encodeUtf8(this.nextOffset), this.#body]) >>> 1 || 1;
  }

  get messageCount() {
    if (!this.#separators) return this.#body.length > 0 ? 1 : 0;
    return this.#body.length > "[]".length ? this.#separators.length - 1 : 0;
  }

  /**
   * Return a copy of a message, byte for byte. Parsing it would round large integers.
   * @param {number} index
   */
  message(index) {
    if (!this.#separators) return this.#body.slice();
    const padded = this.#body.subarray(this.#separators[index] + 1, this.#separators[index + 1]);
    const start = padded.findIndex((byte) => byte > SPACE);
    const last = padded.findLastIndex((byte) => byte > SPACE);
    return padded.slice(start, last + 1);
  }

  /**
   * Return the bytes of a range of messages, with the commas between them. This does not copy them.
   * @type {(start: number, stop: number) => Uint8Array}
   */
  range(start, stop) {
    return this.#separators ? this.#body.subarray(this.#separators[start] + 1, this.#separators[stop]) : this.#body;
  }

  /**
   * Return a message in the form of a dead letter, from which a replay appends it again.
   * @param {number} index
   * @returns {{data: string} | {data_base64: string}}
   */
  toLetterData(index) {
    const message = this.message(index);
    try {
      const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(message);
      return { data: this.#separators ? `[${text}]` : text };
    } catch {
      return { data_base64: message.toBase64() };
    }
  }
}

/**
 * Append the message at a checkpoint to a dead-letter stream, unless it is already there.
 * @param {import("../cluster.js").Cluster} cluster
 * @param {string} path The path of the dead-letter stream.
 * @param {Append} append
 * @param {import("./attempts.js").Checkpoint} checkpoint
 * @param {import("../cluster.js").RequestOptions} options
 */
export async function writeDeadLetter(cluster, path, append, checkpoint, options) {
  const id = `${append.nextOffset}:${checkpoint.processed}:${checkpoint.checksum}`;
  // Tenants can read their dead letters, and an error's message may contain secrets. Keep only its name.
  const letter = { id, attempts: checkpoint.failures, error: checkpoint.error.split(/[:;]/)[0] };
  const digest = new Uint8Array(await crypto.subtle.digest("SHA-256", encodeUtf8(id)));
  const headers = { "Producer-Id": digest.toHex(), "Producer-Epoch": "0", "Producer-Seq": "0" };
  /** @param {object} fields */
  const appendOnce = (fields) =>
    cluster.request("POST", path, { ...options, headers, body: JSON.stringify([{ ...letter, ...fields }]) });

  await createJsonStream(cluster, path, options);
  try {
    await appendOnce(append.toLetterData(checkpoint.processed));
  } catch (error) {
    const isTooLarge = error instanceof ClusterError && error.status === 413 && error.code !== "quota_exceeded";
    if (!isTooLarge) throw error;
    await appendOnce({ offset: append.offset, index: checkpoint.processed });
  }
}

/**
 * Return the positions of the outer brackets of a valid JSON array, and of the commas between its elements.
 * @param {Uint8Array} array Its first and last byte are not examined.
 */
export function findSeparators(array) {
  const separators = [0];
  let depth = 0;
  let isInString = false;
  for (let position = 1; position < array.length - 1; position++) {
    const byte = array[position];
    if (byte === BACKSLASH) position++;
    else if (byte === QUOTE) isInString = !isInString;
    else if (isInString) continue;
    else if (byte === OPEN_ARRAY || byte === OPEN_OBJECT) depth++;
    else if (byte === CLOSE_ARRAY || byte === CLOSE_OBJECT) depth--;
    else if (byte === COMMA && depth === 0) separators.push(position);
  }
  separators.push(array.length - 1);
  return separators;
}

/** @param {Uint8Array[]} parts */
function crc32(parts) {
  let crc = -1;
  for (const part of parts) {
    for (let position = 0; position < part.length; position++) {
      crc = CRC_TABLE[(crc ^ part[position]) & 0xff] ^ (crc >>> 8);
    }
  }
  return ~crc;
}
