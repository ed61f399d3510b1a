// The events of all streams under a prefix, for `follow`.

import { ReadError } from "./errors.js";
import { Entry, Read, toEntryUrl } from "./read.js";
import { ReadLimitMonitor } from "./read-limit.js";
import { PageDecoder } from "./stream.js";

/** @import { JobMarker } from "./job.js" */
/** @import { Multiplexer } from "./multiplexer.js" */
/** @import { StreamEvent } from "./stream.js" */

/**
 * @typedef {object} FollowOptions
 * @property {"data" | "streams" | "changes"} [include] `data` (the default) reports streams and their data, `streams`
 *   omits the data, and `changes` reports only later changes, as `changed` and `deleted` events.
 * @property {"-1" | "now"} [offset] Where to start in the streams that already exist. The default is `-1`.
 * @property {AbortSignal} [signal] Ends the iteration.
 */

/**
 * An event under a prefix. Besides the `data` and `closed` events of each stream, there are these:
 *
 * - `created`: The stream exists.
 * - `changed`: Only with `include: "changes"`. The stream was created or closed, or got new metadata or a job marker.
 * - `deleted`: The stream was deleted or has expired.
 * - `error`: The stream cannot be read any further. The others continue.
 * - `listed`: All existing streams have been reported. The event is repeated after each reconnection. With
 *   `include: "changes"`, earlier changes may be missing.
 * @typedef {StreamEvent
 *   | {type: "created", path: string, contentType: string, metadata: Record<string, unknown>}
 *   | {type: "changed", path: string, contentType: string, metadata: Record<string, unknown>, closed: boolean,
 *       leaseExpired: boolean, jobMarker?: JobMarker}
 *   | {type: "deleted", path: string}
 *   | {type: "error", path: string, error: ReadError}
 *   | {type: "listed"}} PrefixEvent
 */

/** A stream under a prefix. It has an entry of its own after the response that has discovered it, until it ends. */
export class PrefixMember extends Entry {
  isFinished = false;
  /** Whether the current response of the prefix delivers the stream's data. */
  isReadByPrefix = false;
  #prefix;
  #decoder;

  /**
   * @param {PrefixRead} prefix
   * @param {string} path
   * @param {{streamId: string, offset: string}} created
   */
  constructor(prefix, path, { streamId, offset }) {
    super(prefix.getMultiplexer);
    this.streamId = streamId;
    this.#prefix = prefix;
    this.#decoder = new PageDecoder(path, offset, prefix.push.bind(prefix));
  }

  toEntry() {
    return { url: toEntryUrl(this.#decoder.path), offset: this.#decoder.offset, streamId: this.streamId };
  }

  /** @type {(event: string, fields: any, payload: string) => void} */
  handle(event, fields, payload) {
    if (event === "open") {
      this.#decoder.format = fields;
    } else if (event === "control") {
      this.#prefix.limitMonitor.recordPage(this.#decoder.path, fields);
      this.#decoder.decode(payload, fields);
      if (fields.streamClosed) this.#finish();
    } else if (event === "error") {
      this.#finish();
      this.#prefix.limitMonitor.forget(this.#decoder.path);
      const isReportedByPrefix = ["not_found", "deleted"].includes(fields.code);
      if (isReportedByPrefix) return;
      this.#prefix.push({ type: "error", path: this.#decoder.path, error: new ReadError(fields) });
    }
  }

  /** @param {Error} error */
  handleRetry(error) {
    this.#prefix.limitMonitor.recordRetry(this.#decoder.path, error);
  }

  /** @param {ReadError} [error] The reason why the server has refused the whole request. */
  end(error) {
    this.#prefix.end(error);
  }

  #finish() {
    this.isFinished = true;
    this.unsubscribe();
  }
}

/**
 * The read of a prefix. Each response reports all streams again, and the read passes on only the differences.
 * @extends {Read<PrefixEvent>}
 */
export class PrefixRead extends Read {
  /** @type {Map<string, PrefixMember>} By path. */
  #members = new Map();
  /** @type {Set<string>} The members that the current response has not reported yet. */
  #unconfirmedPaths = new Set();
  /** @type {{url: string, include: FollowOptions["include"], offset?: string, lastReportedAt?: number}} */
  #entry;

  /**
   * @param {(entryBytes: number) => Multiplexer} getMultiplexer
   * @param {string} prefix
   * @param {FollowOptions["include"]} include
   * @param {string} [offset]
   */
  constructor(getMultiplexer, prefix, include, offset) {
    super(getMultiplexer);
    this.#entry = { url: toEntryUrl(prefix), include, offset };
    this.limitMonitor = new ReadLimitMonitor(prefix, this);
  }

  toEntry() {
    return this.#entry;
  }

  /** Give each unfinished stream its own entry, because the next response reads only the new streams. */
  prepareRequest() {
    this.#unconfirmedPaths = new Set(this.#members.keys());
    for (const member of this.#members.values()) {
      member.isReadByPrefix = false;
      if (this.#entry.include === "data" && !member.isFinished) member.subscribe();
    }
  }

  unsubscribe() {
    super.unsubscribe();
    for (const member of this.#members.values()) member.unsubscribe();
  }

  /** @param {ReadError} [error] */
  end(error) {
    this.limitMonitor.stop();
    super.end(error);
  }

  /** @type {(error: Error, url?: string) => void} */
  handleRetry(error, url) {
    if (url !== undefined) {
      const member = this.#members.get(decodeURIComponent(url));
      if (member?.isReadByPrefix) member.handleRetry(error);
    } else if (this.#entry.include !== "changes") {
      // Like the read of one stream, a watch of changes needs only one live read, and waits for it.
      this.limitMonitor.recordRetry(null, error);
    }
  }

  /** @type {(event: string, fields: any, payload: string, url?: string) => void} */
  handle(event, fields, payload, url) {
    if (url === undefined) {
      if (event === "error") this.end(new ReadError(fields));
      if (event === "started") this.#entry.offset = fields.offset; // It fixes the time that "now" refers to.
      if (event !== "listed") return;
      this.#entry.offset = undefined; // From now on, an unknown stream is a new one, and is read from its start.
      this.limitMonitor.recordListed();
      for (const path of this.#unconfirmedPaths) this.#handleDeleted(path);
      return this.push({ type: "listed" });
    }
    const path = decodeURIComponent(url);
    const member = this.#members.get(path);
    if (event === "created") this.#handleCreated(path, fields);
    else if (event === "changed") this.#handleChanged(path, fields);
    else if (event === "deleted") this.#handleDeleted(path);
    else if (member?.isReadByPrefix) member.handle(event, fields, payload);
  }

  /** @type {(path: string, fields: any) => void} */
  #handleCreated(path, fields) {
    this.#entry.lastReportedAt = fields.reportedAt;
    this.#unconfirmedPaths.delete(path);
    const known = this.#members.get(path);
    if (known && known.streamId === fields.streamId) return;
    if (known) this.#handleDeleted(path);
    const member = new PrefixMember(this, path, fields);
    this.#members.set(path, member);
    member.isReadByPrefix = !fields.skipped;
    if (fields.skipped && this.#entry.include === "data") member.subscribe();
    this.push({ type: "created", path, contentType: fields.contentType, metadata: fields.metadata ?? {} });
  }

  /** @type {(path: string, fields: any) => void} */
  #handleChanged(path, { contentType, metadata, closed, leaseExpired, jobMarker }) {
    const state = { contentType, metadata, closed, leaseExpired, ...(jobMarker && { jobMarker }) };
    this.push({ type: "changed", path, ...state }, JSON.stringify(metadata).length);
  }

  /** @param {string} path */
  #handleDeleted(path) {
    this.#members.get(path)?.unsubscribe();
    this.#members.delete(path);
    this.limitMonitor.forget(path);
    this.#unconfirmedPaths.delete(path);
    this.push({ type: "deleted", path });
  }
}
