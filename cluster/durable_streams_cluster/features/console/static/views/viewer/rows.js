/**
 * Layout of pages as rows of equal height.
 *
 * A *record* is the unit of filtering and selection: a message of a JSON stream, or a line of any other stream. A *row*
 * is the part of a record that fits on one line of the screen. Both refer to the page's bytes, and are decoded on
 * demand.
 */

import { createMatcher } from "../../lib/filter.js";
import { splitArray } from "./json.js";
import { positionOf } from "./reader.js";

export const HEX_ROW_BYTES = 16;
/** One append can hold millions of records, which would exceed the browser's maximum element height. */
export const MAX_ROWS_PER_PAGE = 100_000;
const LINE_FEED = 0x0a;
const SPACE = 0x20;
/** A longer line continues as a new record. This bounds the work of extending it with each page. */
const MAX_JOINED_BYTES = 64 * 1024;

const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
/** The records of each JSON page. Every change of the filter needs them again. */
const messagesByPage = new WeakMap();

/**
 * @typedef {object} Record
 * @property {number} key Increases along the stream, and stays the same while the record is in the window.
 * @property {Uint8Array} bytes The buffer that contains the record.
 * @property {number} start
 * @property {number} end
 * @property {number} address The position of the first byte in the stream, or 0 for a JSON message.
 * @property {import("./reader.js").Page} page The page in which the record starts.
 * @property {number} [index] The number of JSON messages before this one in its page.
 *
 * @typedef {object} Row
 * @property {number} key
 * @property {?Record} record Null for a row that stands for the rest of an oversized page.
 * @property {number} start An index into the record's buffer.
 * @property {number} end
 */

/** Return the text of `bytes` from `start` to `end`, but of at most `maxBytes`. */
export function decode({ bytes, start, end }, maxBytes = Infinity) {
  return decoder.decode(bytes.subarray(start, Math.min(end, start + maxBytes)));
}

/** The rows of consecutive pages in one format. */
export class RowIndex {
  /** @type {Row[]} */
  rows = [];
  recordCount = 0;
  matchCount = 0;
  #isJson;
  #format;
  #columns;
  #isMatch;
  /**
   * The last record if the next page continues it, with the state from before it was added.
   * @type {?{record: Record, rowCount: number, recordCount: number, matchCount: number}}
   */
  #incomplete = null;

  /**
   * @param {object} options
   * @param {boolean} options.isJson Whether each page is a JSON array of messages.
   * @param {"json" | "text" | "hex"} options.format
   * @param {number} options.columns The width at which text wraps.
   * @param {string} options.filter Text that a record must contain.
   */
  constructor({ isJson, format, columns, filter }) {
    this.#isJson = isJson;
    this.#format = format;
    this.#columns = columns;
    const isMatch = createMatcher(filter);
    this.#isMatch = (record) => !filter || isMatch(decode(record));
  }

  /** Add the rows of the next page. */
  add(page) {
    const maxRows = this.rows.length + MAX_ROWS_PER_PAGE;
    const maxRecords = this.recordCount + MAX_ROWS_PER_PAGE;
    const omitFrom = (key) => {
      this.rows.push({ key, record: null, start: 0, end: 0 });
      this.#incomplete = null;
    };
    for (const record of this.#isJson ? splitMessages(page) : this.#splitBytes(page)) {
      if (this.recordCount >= maxRecords) return omitFrom(record.key);
      this.recordCount++;
      if (!this.#isMatch(record)) continue;
      this.matchCount++;
      for (let start = record.start, end; start < record.end; start = end) {
        const key = record.key + start - record.start;
        if (this.rows.length >= maxRows) return omitFrom(key);
        end = this.#findRowEnd(record, start);
        this.rows.push({ key, record, start, end });
      }
    }
  }

  /** Yield the lines of a page, or its 16-byte groups. The first one continues the previous page's last one. */
  *#splitBytes(page) {
    let { bytes, key } = page;
    let address = positionOf(page.startOffset);
    const firstPage = this.#incomplete?.record.page ?? page;
    if (this.#incomplete) {
      const { record, rowCount, recordCount, matchCount } = this.#incomplete;
      const head = record.bytes.subarray(record.start, record.end);
      bytes = new Uint8Array(head.length + page.bytes.length);
      bytes.set(head);
      bytes.set(page.bytes, head.length);
      ({ key, address } = record);
      this.rows.length = rowCount;
      Object.assign(this, { recordCount, matchCount });
      this.#incomplete = null;
    }
    for (let start = 0, end; start < bytes.length; start = end) {
      end =
        this.#format === "hex"
          ? start + HEX_ROW_BYTES - ((address + start) % HEX_ROW_BYTES)
          : bytes.indexOf(LINE_FEED, start) + 1 || Infinity;
      const record = {
        key: key + start,
        bytes,
        start,
        end: Math.min(end, bytes.length),
        address: address + start,
        page: start === 0 ? firstPage : page,
      };
      if (end > bytes.length && bytes.length - start < MAX_JOINED_BYTES) {
        const { recordCount, matchCount } = this;
        this.#incomplete = { record, rowCount: this.rows.length, recordCount, matchCount };
      }
      yield record;
    }
  }

  #findRowEnd({ bytes, end }, start) {
    if (this.#format === "json") return end;
    if (this.#format === "hex") return Math.min(start + HEX_ROW_BYTES, end);
    const limit = start + this.#columns;
    if (limit >= end - (bytes[end - 1] === LINE_FEED ? 1 : 0)) return end;
    for (let index = limit; index > limit - this.#columns / 4; index--) if (bytes[index - 1] === SPACE) return index;
    let index = limit;
    while (index > limit - 3 && isContinuationByte(bytes[index])) index--;
    return index;
  }
}

/** Return the records of a JSON page, but at most one more than `MAX_ROWS_PER_PAGE`. */
export function splitMessages(page) {
  if (!messagesByPage.has(page)) {
    const { bytes, key } = page;
    const records = [];
    for (const [start, end] of splitArray(bytes)) {
      records.push({ key: key + start, bytes, start, end, address: 0, page, index: records.length });
      if (records.length > MAX_ROWS_PER_PAGE) break;
    }
    messagesByPage.set(page, records);
  }
  return messagesByPage.get(page);
}

function isContinuationByte(byte) {
  return (byte & 0xc0) === 0x80;
}
