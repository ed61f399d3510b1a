// The events of a Durable State stream, as one sequence that continues after the stream was lost or replaced.

import { sleep } from "../connection/abort.js";
import { ReadError } from "../connection/errors.js";

/** @import { ChangeEvent } from "@durable-streams/state/db" */
/** @import { Connection } from "../connection/connect.js" */

/** @typedef {ChangeEvent[]} Batch Changes that must become visible together. */

const POLL_INTERVAL_MS = 2000;
const OPERATIONS = ["insert", "update", "upsert", "delete"];
const CONTROLS = ["reset", "snapshot-start", "snapshot-end"];

/**
 * Yield batches that keep a copy of the stream's rows up to date. The first batch has all existing rows.
 * @param {Connection} connection
 * @param {string} path
 * @param {string} url The URL of that path.
 * @param {string[]} types The event types of the collections.
 * @param {AbortSignal} signal Ends the iteration.
 * @returns {AsyncGenerator<Batch, void, void>}
 * @throws {Error} The stream cannot be read, and a retry would not help.
 */
export async function* followState(connection, path, url, types, signal) {
  const builder = new BatchBuilder(path, types);
  while (!signal.aborted) {
    let offset = "-1";
    let hasLoaded = false;
    builder.deleteAll();
    try {
      for await (const event of connection.followStream(path, { reportUpToDate: true, signal })) {
        if (event.type === "data") builder.add(event.data);
        else hasLoaded = true;
        if (event.type !== "closed") offset = event.offset;
        if (hasLoaded) yield builder.take();
      }
      // The stream is closed, but it can still be deleted or replaced.
      await pollWhile(connection, `${url}?offset=${offset}`, (status) => status === 200, signal);
    } catch (error) {
      if (!(error instanceof ReadError)) throw error;
      if (error.code === "not_found" || error.code === "deleted") {
        builder.deleteAll();
        yield builder.take();
        await pollWhile(connection, `${url}?offset=now`, (status) => status === 404 || status === 410, signal);
      } else {
        // A deployment that has replaced the original one responds with 400 if none of its appends ends at the offset.
        const isOffsetLost = offset !== "-1" && (error.status === 410 || error.status === 400);
        if (!isOffsetLost) throw error;
      }
    }
  }
}

/**
 * Repeat a request until its status changes. A live read would reopen the page's shared request at each attempt.
 * @param {Connection} connection
 * @param {string} url
 * @param {(status: number) => boolean} isUnchanged
 * @param {AbortSignal} signal
 */
async function pollWhile(connection, url, isUnchanged, signal) {
  while (!signal.aborted) {
    try {
      await sleep(POLL_INTERVAL_MS, signal);
      const response = await connection.fetch(url, { cache: "no-store", signal });
      await response.body?.cancel();
      if (!isUnchanged(response.status)) return;
    } catch {
      return; // The live read retries after a network error, and reports the state of the connection.
    }
  }
}

/**
 * The builder of batches that StreamDB can apply. StreamDB stops at a `reset` event and at a malformed message, so the
 * builder replaces the former with deletions, and skips the latter.
 */
class BatchBuilder {
  /** @type {Batch} */
  #batch = [];
  /** @type {Map<string, Set<string>>} By type, the keys of the rows that exist after the batch. */
  #keys;
  #path;

  /**
   * @param {string} path
   * @param {string[]} types
   */
  constructor(path, types) {
    this.#path = path;
    this.#keys = new Map(types.map((type) => [type, new Set()]));
  }

  deleteAll() {
    for (const [type, keys] of this.#keys) {
      for (const key of keys) this.#batch.push({ type, key, headers: { operation: "delete" } });
      keys.clear();
    }
  }

  /** @param {any[] | string | Uint8Array} messages */
  add(messages) {
    if (!Array.isArray(messages)) throw new Error(`the stream ${this.#path} must have the type application/json`);
    for (const message of messages) {
      if (isChange(message)) this.#addChange(message);
      else if (message?.headers?.control === "reset") this.deleteAll();
      else if (!CONTROLS.includes(message?.headers?.control))
        console.warn("skipping a malformed event", this.#path, message);
    }
  }

  take() {
    return this.#batch.splice(0);
  }

  /** @param {ChangeEvent} change */
  #addChange(change) {
    const keys = this.#keys.get(change.type);
    if (change.headers.operation === "delete") {
      keys?.delete(change.key);
    } else if (keys && !isObject(change.value)) {
      console.warn("dropping a row whose value is not an object", this.#path, change);
      if (keys.has(change.key)) {
        this.#addChange({ type: change.type, key: change.key, headers: { ...change.headers, operation: "delete" } });
      }
      return;
    } else {
      keys?.add(change.key);
    }
    this.#batch.push(change);
  }
}

/** @param {any} message */
function isChange(message) {
  return OPERATIONS.includes(message?.headers?.operation) && typeof message.key === "string" && message.key !== "";
}

/** @param {unknown} value */
function isObject(value) {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}
