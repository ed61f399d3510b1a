// The local updates that the server has not acknowledged.

import { DocumentError } from "./errors.js";
import { frameUpdates, splitUpdate } from "./updates.js";

/** Small updates share a request up to this size. */
const MAX_BATCH_BYTES = 256 * 1024;
/** A larger update is divided without an attempt to send it. This is half of the default `max-append-bytes`. */
const MAX_UPDATE_BYTES = 8 * 1024 * 1024;
/** The server responds with 400 to a request with more items and values. Each of them takes at least one byte. */
const MAX_ELEMENTS = 2_000_000;

/** A queue that stores updates in order, with one request at a time. */
export class Outbox {
  /** @type {Uint8Array[]} An update stays here until it is acknowledged. */
  #updates = [];
  #options;

  /**
   * @param {object} options
   * @param {(body: Uint8Array<ArrayBuffer>) => Promise<void>} options.append Rejects only after a permanent error.
   * @param {() => void} options.onEmpty
   * @param {(error: Error) => void} options.onError Receives the error after which nothing more is sent.
   */
  constructor(options) {
    this.#options = options;
  }

  get isEmpty() {
    return this.#updates.length === 0;
  }

  /** @param {Uint8Array} update */
  push(update) {
    this.#updates.push(update);
    // The updates of the current task share the first request.
    if (this.#updates.length === 1) queueMicrotask(() => this.#drain().catch(this.#options.onError));
  }

  async #drain() {
    while (!this.isEmpty) {
      const batch = this.#nextBatch();
      await this.#store(batch);
      this.#updates.splice(0, batch.length);
    }
    this.#options.onEmpty();
  }

  #nextBatch() {
    const batch = [];
    let bytes = 0;
    for (const update of this.#updates) {
      bytes += update.length;
      if (bytes > MAX_BATCH_BYTES && batch.length > 0) break;
      batch.push(update);
    }
    return batch;
  }

  /**
   * Store updates with one request, or with several if they are too large.
   * @param {Uint8Array[]} updates
   */
  async #store(updates) {
    let parts = updates[0].length > MAX_UPDATE_BYTES ? divide(updates) : [updates];
    if (parts.length === 1) {
      const body = frameUpdates(updates);
      try {
        await this.#options.append(body);
        return;
      } catch (error) {
        if (isTooLarge(error, body.length)) parts = divide(updates);
        if (parts.length === 1) throw error;
      }
    }
    for (const part of parts) await this.#store(part);
  }
}

/**
 * Divide a batch into smaller ones. Return a single batch if that is impossible.
 * @param {Uint8Array[]} updates
 */
function divide(updates) {
  if (updates.length > 1) {
    const half = Math.ceil(updates.length / 2);
    return [updates.slice(0, half), updates.slice(half)];
  }
  const maxBytes = Math.min(updates[0].length, MAX_UPDATE_BYTES) / 2;
  return splitUpdate(updates[0], maxBytes).map((part) => [part]);
}

/**
 * Return whether the server may accept the content of a rejected request in smaller parts.
 * @param {unknown} error
 * @param {number} bodyBytes
 */
function isTooLarge(error, bodyBytes) {
  if (!(error instanceof DocumentError)) return false;
  if (error.status === 400) return bodyBytes > MAX_ELEMENTS;
  return error.status === 413 && error.code !== "quota_exceeded";
}
