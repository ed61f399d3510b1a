// The reads of a stream that a worker holds. It reads ahead, so that a backlog does not cost one request per append.
//
// A buffered append may have been deleted since. The worker therefore delivers it only after the server has confirmed
// the start of its attempt. Other servers never confirm one, so this module may rely on this server's offsets.

import { AppendPage, parseOffset } from "./append-page.js";
import { Append } from "./appends.js";
import { MAX_BATCH_SIZE } from "./batches.js";
import { REQUEST_OPTIONS } from "./requests.js";

/** Without batches, fewer appends are read one by one. */
const MIN_APPENDS = 4;
const BATCHES_PER_READ = 2;
/** The size of a read ahead, unless its batches are larger. */
const MIN_READ_MESSAGES = 100;
const MAX_STREAM_BUFFER_BYTES = 256 * 1024;
const MAX_BATCH_BYTES = 1024 * 1024;
/** The total size of the slots' current reads. Each slot can also hold its next one. */
const MAX_WORKER_BUFFER_BYTES = 16 * 1024 * 1024;

/** The reader of one granted stream. */
export class AppendReader {
  #cluster;
  #stream;
  #batchSize;
  /** @type {AppendPage | undefined} */
  #buffer;
  /** @type {{offset: string, page: Promise<AppendPage | undefined>} | undefined} */
  #nextRead;
  /** The size of the latest append, which predicts that of the next ones. */
  #lastAppendBytes = 0;
  /** The offset before which the stream cannot be read ahead. */
  #resumeAt = "";
  /** Whether the latest append was read ahead. */
  isBuffered = false;

  /**
   * @param {import("./pool.js").Pool} pool
   * @param {import("./claim.js").HeldStream} stream
   */
  constructor({ cluster, options }, stream) {
    this.#cluster = cluster;
    this.#stream = stream;
    this.#batchSize = options.batchSize ?? 1;
    /** Whether the server has confirmed the start of the latest attempt. */
    this.isConfirmed = stream.grant.is_started || this.#batchSize > 1;
    const maxBytes = this.#batchSize > 1 ? MAX_BATCH_BYTES : MAX_STREAM_BUFFER_BYTES;
    /** The maximum size of a read, and so of a batch. A single message may exceed it. */
    this.maxBytes = Math.min(maxBytes, Math.ceil(MAX_WORKER_BUFFER_BYTES / options.concurrency));
  }

  /** @param {string} offset The offsets of successive calls must follow. */
  async read(offset) {
    if (this.#nextRead?.offset === offset) {
      this.#buffer = await this.#nextRead.page;
      this.#nextRead = undefined;
    } else if (!this.peek(offset)) {
      this.#buffer = await this.#readAhead(offset);
    }
    const buffered = this.peek(offset)?.append(0);
    this.isBuffered = buffered !== undefined;
    const append = buffered ?? (await this.#readRetained(offset));
    this.#lastAppendBytes = append.range(0, append.messageCount).length;
    return append;
  }

  /** @param {string} offset The offset from which to return the buffered appends. */
  peek(offset) {
    return this.#buffer?.from(offset);
  }

  /** @param {string} offset The start of the next batch, which is read now unless the buffer can fill it. */
  prefetch(offset) {
    const buffered = this.peek(offset);
    const batchAppends = Math.min(this.#batchSize, Math.floor((this.#buffer?.length ?? 0) / BATCHES_PER_READ));
    if (buffered && (buffered.length >= batchAppends || buffered.nextOffset >= this.#stream.grant.tail)) return;
    if (this.#nextRead?.offset !== offset && this.#mayReadAhead(offset)) {
      this.#nextRead = { offset, page: this.#readAhead(offset) };
    }
  }

  /** @param {boolean} isConfirmed The server's response to the start of an attempt. */
  recordStart(isConfirmed) {
    this.isConfirmed = isConfirmed;
    if (isConfirmed) return;
    this.#buffer = undefined;
    this.#nextRead = undefined;
  }

  /** @param {string} offset The offset of the one append to read. */
  async readOne(offset) {
    const { headers, body } = await this.#get({ offset, limit: "1", paged: "true" });
    const page = {
      contentType: headers["content-type"] ?? "",
      offset: String(headers["stream-start-offset"]),
      nextOffset: String(headers["stream-next-offset"]),
    };
    return new Append(page, body);
  }

  /** @param {string} offset */
  #readRetained(offset) {
    return this.readOne(offset).catch((error) => {
      const firstOffset = error?.code === "offset_gone" && error.headers.get("stream-first-offset");
      if (!firstOffset) throw error;
      this.#stream.warn("unprocessed data is no longer retained; skipping it");
      return this.readOne(firstOffset);
    });
  }

  /** @param {string} offset */
  #mayReadAhead(offset) {
    const { tail } = this.#stream.grant;
    if (!this.isConfirmed || offset < this.#resumeAt || offset >= tail) return false;
    const readableBytes = Math.min(this.maxBytes, parseOffset(tail).position - parseOffset(offset).position);
    return this.#batchSize > 1 || (this.#lastAppendBytes > 0 && MIN_APPENDS * this.#lastAppendBytes <= readableBytes);
  }

  /** @param {string} offset */
  async #readAhead(offset) {
    if (!this.#mayReadAhead(offset)) return undefined;
    const { tail } = this.#stream.grant;
    const limit = String(Math.min(Math.max(BATCHES_PER_READ * this.#batchSize, MIN_READ_MESSAGES), MAX_BATCH_SIZE));
    try {
      const { body } = await this.#get({ offset, view: "batch", limit, max_bytes: String(this.maxBytes) });
      const page = AppendPage.decode(offset, body);
      const { generation } = parseOffset(page.nextOffset);
      const hasOneGeneration =
        page.length === 1 ||
        parseOffset(offset).generation === generation ||
        parseOffset((await this.readOne(offset)).nextOffset).generation === generation; // The start has no generation.
      if (page.isContiguous && hasOneGeneration) return page.until(tail);
      this.#resumeAt = page.nextOffset;
    } catch {
      this.#resumeAt = tail; // The next ordinary read deals with the cause.
    }
    return undefined;
  }

  /** @param {Record<string, string>} query */
  async #get(query) {
    const { grant, signal } = this.#stream;
    const { headers, body } = await this.#cluster.send("GET", grant.path, { ...REQUEST_OPTIONS, query, signal });
    // The `slice` of a Node.js `Buffer` does not copy.
    return { headers, body: new Uint8Array(body.buffer, body.byteOffset, body.length) };
  }
}
