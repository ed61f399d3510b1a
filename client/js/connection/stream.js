// The events of one stream, for `followStream`.

import { ReadError } from "./errors.js";
import { Read, toEntryUrl } from "./read.js";
import { decodePayload } from "./sse.js";

/** @import { Control, StreamRead } from "./fetch.js" */
/** @import { Multiplexer } from "./multiplexer.js" */

/**
 * @typedef {object} FollowStreamOptions
 * @property {string} [offset] Where to start: `-1` (the default), `now`, or the `offset` of an earlier event.
 * @property {boolean} [reportUpToDate] Whether to yield an `up-to-date` event whenever the read has reached the tail.
 * @property {AbortSignal} [signal] Ends the iteration.
 */

/**
 * An event of a stream. `data` is an array of messages for JSON, a string for `text/*`, and otherwise bytes.
 * After `closed`, the stream has no more data.
 * @typedef {{type: "data", path: string, data: unknown[] | string | Uint8Array, offset: string}
 *   | {type: "up-to-date", path: string, offset: string}
 *   | {type: "closed", path: string}} StreamEvent
 */

/** The position in one stream, and the decoder of its pages. */
export class PageDecoder {
  /** @type {StreamRead["format"]} */
  format = { contentType: "" };
  reportsUpToDate = false;
  /** @type {TextDecoder | undefined} */
  #textDecoder;

  /**
   * @param {string} path
   * @param {string | undefined} offset
   * @param {(event: StreamEvent, dataSize?: number) => void} emit
   */
  constructor(path, offset, emit) {
    this.path = path;
    this.offset = offset;
    this.emit = emit;
  }

  /**
   * Emit the events of a page, and advance the offset.
   * @param {string} payload
   * @param {Control} control
   */
  decode(payload, { streamNextOffset: offset, upToDate, streamClosed }) {
    const { path, format } = this;
    if (payload) {
      const isJson = /^application\/json\s*(;|$)/i.test(format.contentType);
      let data = isJson ? JSON.parse(payload) : decodePayload(payload, format);
      if (/^text\//i.test(format.contentType) && data instanceof Uint8Array) {
        this.#textDecoder ??= new TextDecoder("utf-8", { ignoreBOM: true });
        data = this.#textDecoder.decode(data, { stream: !streamClosed });
      }
      this.emit({ type: "data", path, data, offset }, payload.length);
    }
    this.offset = offset;
    if (upToDate && this.reportsUpToDate) this.emit({ type: "up-to-date", path, offset });
    if (streamClosed) this.emit({ type: "closed", path });
  }
}

/**
 * The read of one stream for `followStream`.
 * @extends {Read<StreamEvent>}
 */
export class EventRead extends Read {
  #decoder;

  /**
   * @param {(entryBytes: number) => Multiplexer} getMultiplexer
   * @param {string} path
   * @param {string} [offset]
   */
  constructor(getMultiplexer, path, offset, reportsUpToDate = false) {
    super(getMultiplexer);
    this.#decoder = new PageDecoder(path, offset, this.push.bind(this));
    this.#decoder.reportsUpToDate = reportsUpToDate;
  }

  toEntry() {
    return { url: toEntryUrl(this.#decoder.path), offset: this.#decoder.offset };
  }

  /** @type {(event: string, fields: any, payload: string) => void} */
  handle(event, fields, payload) {
    if (event === "open") this.#decoder.format = fields;
    if (event === "error") this.end(new ReadError(fields));
    if (event !== "control") return;
    this.#decoder.decode(payload, fields);
    if (fields.streamClosed) this.end();
  }
}
