// Attempts to process a message: counting, backoff and the decision to give up. The rules are those of the Python
// SDK's `subscriptions.attempts`, so workers in both languages can serve one subscription.
//
// The worker stores a checkpoint before each attempt, which also acknowledges the previous message. If the message
// kills the process, the next worker finds the attempt still running, and counts it as a failure.
//
// A crash counts against every message in flight, so it proves nothing about one of them. A message is therefore
// dead-lettered for a crash only if it ran alone. With T = max(2, maxAttempts - 1):
//
//   Last failure    Failures       Next step
//   A lost worker   fewer than T   An ordinary attempt
//   A lost worker   T              An attempt, alone
//   A lost worker   more than T    The dead letter
//   Any other       maxAttempts    The dead letter
//
// Only the loss of an attempt that ran alone raises the count beyond T.

import { ClusterError } from "../cluster.js";
import { Append, writeDeadLetter } from "./appends.js";

/** The time after which a stream starts no further message while other streams wait. */
const TURN_MS = 250;
/**
 * The number of messages for which a turn may exceed `TURN_MS`, unless its handler has used that time. A turn can cost
 * a claim and a release. On a slow server, shorter turns would add that load to every message.
 */
const MIN_TURN_MESSAGES = 16;
const MAX_DELAY_MS = 600_000;
/** The backoff of a stream whose next append is lost, or is in a bucket that is unavailable. */
const UNREADABLE_BACKOFF_MS = 60_000;
const MAX_CAUSE_CHARS = 200;
const WORKER_LOST = "WorkerLost: the worker crashed, hung or was disconnected during the attempt";
const UNWRITABLE = "; cannot write the dead-letter stream (fix this, or skip the message): ";
/** The errors that are not temporary, but are no fault of the message either. */
const OUTAGE_CODES = ["quota_exceeded", "outcome_unknown"];
const NO_CHECKPOINT = { checksum: 0, processed: 0, failures: 0, error: "", running: false, dead_letters: 0 };

/**
 * @typedef {object} WorkItem One message of a JSON stream, or one append of any other stream.
 * @property {string} subscription The subscription's ID.
 * @property {string} path The stream's path.
 * @property {Uint8Array} data The message.
 * @property {() => any} json Parses the message.
 * @property {string} nextOffset The offset just after the append that contains the message.
 * @property {number} index The position in that append. With `path` and `nextOffset`, it identifies the message.
 * @property {number} attempt One more than the number of the message's failed attempts.
 * @property {number} generation The lease's generation, which can fence writes to other systems.
 * @property {AbortSignal} signal Aborted if the attempt times out, the lease is lost or the worker stops.
 */

/**
 * The progress within the append that follows an offset.
 * @typedef {{checksum: number, processed: number, failures: number, error: string, running: boolean,
 *   dead_letters: number}} Checkpoint
 */
/** @typedef {{offset: string, checkpoint: Checkpoint, retry_after_ms: number}} Cursor */
/** @typedef {{path: string, acked_offset: string, tail_offset: string, checkpoint?: Checkpoint}} PendingStream */

/** The attempts on one stream under one lease. */
export class StreamAttempts {
  #claim;
  #tail;
  /** @type {Cursor} */
  #cursor;
  /** The time that the handler has used in the current turn. */
  #handlerMs = 0;

  /**
   * @param {import("./claim.js").Claim} claim
   * @param {PendingStream} stream
   */
  constructor(claim, stream) {
    this.#claim = claim;
    this.#tail = stream.tail_offset;
    this.path = stream.path;
    const checkpoint = { ...NO_CHECKPOINT, ...stream.checkpoint };
    this.#cursor = { offset: stream.acked_offset, checkpoint, retry_after_ms: 0 };
    const unsent = claim.unsent.get(this.path);
    if (unsent && !isBefore(unsent, this.#cursor)) {
      this.#cursor = unsent;
      return;
    }
    claim.unsent.delete(this.path);
    if (checkpoint.running) {
      const isCounted = this.mustRunAlone || checkpoint.failures < this.#isolationFailures;
      const failures = checkpoint.failures + (isCounted ? 1 : 0);
      this.#cursor.checkpoint = { ...checkpoint, running: false, failures, error: WORKER_LOST };
    }
  }

  /** Whether a worker was lost during the next message's last attempt. */
  get wasLost() {
    return this.#cursor.checkpoint.error === WORKER_LOST;
  }

  /** Whether the next attempt must be the worker's only one, to show if the message causes the crashes. */
  get mustRunAlone() {
    return this.wasLost && this.#cursor.checkpoint.failures === this.#isolationFailures;
  }

  get #isolationFailures() {
    return Math.max(2, this.#claim.options.maxAttempts - 1);
  }

  get #isExhausted() {
    const { failures } = this.#cursor.checkpoint;
    return this.wasLost ? failures > this.#isolationFailures : failures >= this.#claim.options.maxAttempts;
  }

  get #hasWork() {
    return this.#cursor.offset < this.#tail && this.#cursor.retry_after_ms === 0;
  }

  /**
   * Process messages for one turn, and store the cursor.
   * @returns {Promise<boolean>} Whether the stream needs another turn.
   * @throws {ClusterError} A request has failed. A later claim hands out the stream again.
   */
  async serveTurn() {
    const isAlone = this.mustRunAlone;
    let append = this.#hasWork ? await this.#readAppend() : undefined;
    const endMs = performance.now() + TURN_MS;
    this.#handlerMs = 0;
    for (let count = 1; append && !this.#claim.signal.aborted; count++) {
      const offset = this.#cursor.offset;
      await this.#processMessage(append);
      const isUsedUp = count >= MIN_TURN_MESSAGES && performance.now() >= endMs;
      if (!this.#hasWork || isAlone || isUsedUp || this.#handlerMs >= TURN_MS) break;
      if (this.#cursor.offset !== offset) append = await this.#readAppend();
    }
    if (this.#claim.unsent.has(this.path)) await this.#claim.store(this.path, this.#cursor);
    return append !== undefined && this.#hasWork;
  }

  /** @param {Append} append */
  async #processMessage(append) {
    const { checksum, dead_letters } = this.#cursor.checkpoint;
    if (checksum !== append.checksum) this.#record({ ...NO_CHECKPOINT, checksum: append.checksum, dead_letters });
    if (this.#cursor.checkpoint.processed >= append.messageCount) {
      this.#succeed(append); // An operator has skipped the append's last message.
    } else if (this.#isExhausted) {
      await this.#deadLetter(append);
    } else {
      await this.#attempt(append);
    }
  }

  /** @param {Append} append */
  async #attempt(append) {
    const claim = this.#claim;
    const { checkpoint } = this.#cursor;
    this.#record(checkpoint); // If the request fails, this cursor tells the next claim that no attempt has started.
    await claim.store(this.path, { ...this.#cursor, checkpoint: { ...checkpoint, running: true } });
    try {
      await this.#callHandler(append);
      this.#succeed(append);
    } catch (error) {
      if (!claim.signal.aborted) this.#fail(error);
      else if (!claim.wasLostByStall) this.#record(checkpoint); // Blocking the event loop counts like a crash.
    }
  }

  /** @param {Append} append */
  async #callHandler(append) {
    const { subscription, generation, handler, options, signal } = this.#claim;
    signal.throwIfAborted();
    const { processed, failures } = this.#cursor.checkpoint;
    const data = append.message(processed);
    const controller = new AbortController();
    const work = {
      subscription,
      path: this.path,
      data,
      json: () => JSON.parse(new TextDecoder().decode(data)),
      nextOffset: append.nextOffset,
      index: processed,
      attempt: failures + 1,
      generation,
      signal: controller.signal,
    };
    let timer;
    const timeout = new Promise((_, reject) => {
      timer = setTimeout(() => {
        const error = new DOMException(`the attempt exceeded timeoutMs (${options.timeoutMs})`, "TimeoutError");
        reject(error);
        controller.abort(error);
      }, options.timeoutMs);
    });
    this.#claim.attempts.add(controller);
    const startMs = performance.now();
    try {
      await Promise.race([timeout, handler(work)]);
    } finally {
      this.#handlerMs += performance.now() - startMs;
      clearTimeout(timer);
      this.#claim.attempts.delete(controller);
    }
  }

  /**
   * Move past the current message.
   * @param {Append} append
   */
  #succeed(append) {
    const { checksum, processed, dead_letters } = this.#cursor.checkpoint;
    if (processed + 1 < append.messageCount) {
      this.#record({ ...NO_CHECKPOINT, checksum, processed: processed + 1, dead_letters });
    } else {
      this.#cursor = { ...this.#cursor, offset: append.nextOffset };
      this.#record({ ...NO_CHECKPOINT, dead_letters });
    }
  }

  /**
   * Record a failure. It does not count against the message during an outage or a lack of quota.
   * @param {unknown} error
   */
  #fail(error) {
    const isOutage = error instanceof ClusterError && (error.isTemporary || OUTAGE_CODES.includes(error.code));
    const failures = this.#cursor.checkpoint.failures + (isOutage ? 0 : 1);
    const delayMs = failures < this.#claim.options.maxAttempts ? this.#backoffMs(failures) : 0;
    this.#record({ ...this.#cursor.checkpoint, failures, error: describe(error) }, delayMs);
    this.#claim.warn("failed to process message", { stream: this.path, error });
  }

  /** @param {Append} append */
  async #deadLetter(append) {
    const { cluster, subscription, requestOptions } = this.#claim;
    const { checkpoint } = this.#cursor;
    // Store the last failure first. Otherwise, the next worker could process a message that is dead-lettered.
    await this.#claim.store(this.path, this.#cursor);
    try {
      await this.#read("now"); // This fails if the stream was deleted, so that no copy of its message is stored.
      await writeDeadLetter(cluster, `${this.path}.dead-letters/${subscription}`, append, checkpoint, requestOptions);
    } catch (error) {
      const cause = checkpoint.error.split(UNWRITABLE)[0] + UNWRITABLE + describe(error);
      this.#record({ ...checkpoint, error: cause }, this.#backoffMs(checkpoint.failures));
      this.#claim.warn("cannot write dead-letter stream", { stream: this.path, error });
      return;
    }
    this.#record({ ...checkpoint, dead_letters: checkpoint.dead_letters + 1 });
    this.#succeed(append);
    this.#claim.warn("dead-lettered message", { stream: this.path });
  }

  /** Return the next append, or undefined if there is none or it cannot be read. */
  async #readAppend() {
    try {
      const append = await this.#readRetained();
      return append.messageCount > 0 ? append : undefined;
    } catch (error) {
      if (!(error instanceof ClusterError)) throw error;
      if ([404, 410].includes(error.status)) {
        this.#claim.warn("unprocessed data was deleted; skipping it", { stream: this.path });
        return undefined; // The next claim has the new offset, if work remains.
      }
      if (![400, 424, 503].includes(error.status)) throw error;
      // The tail never depends on the bucket. If this fails too, the shard is down, and the stream needs no backoff.
      await this.#read("now");
      const { checkpoint } = this.#cursor;
      const cause = `${error.code}: cannot read the next message`;
      // The server ignores a checkpoint with the checksum 0.
      this.#record({ ...checkpoint, checksum: checkpoint.checksum || 1, error: cause }, UNREADABLE_BACKOFF_MS);
      this.#claim.warn("cannot read stream; backing off", { stream: this.path, error });
      return undefined;
    }
  }

  async #readRetained() {
    try {
      return await this.#read(this.#cursor.offset);
    } catch (error) {
      const isTrimmed = error instanceof ClusterError && error.code === "offset_gone";
      const firstOffset = isTrimmed && error.headers.get("stream-first-offset");
      if (!firstOffset) throw error;
      this.#claim.warn("unprocessed data is no longer retained; skipping it", { stream: this.path });
      return this.#read(firstOffset);
    }
  }

  /** @param {string} offset */
  async #read(offset) {
    const { cluster, requestOptions } = this.#claim;
    const query = { offset, limit: "1", paged: "true" };
    const { headers, body } = await cluster.send("GET", this.path, { ...requestOptions, query });
    // The body may be a Node.js `Buffer`, whose `slice` does not copy.
    return new Append(headers, new Uint8Array(body));
  }

  /** @param {number} failures */
  #backoffMs(failures) {
    return Math.ceil(Math.min(this.#claim.options.delayMs * 2 ** (failures - 1), MAX_DELAY_MS));
  }

  /**
   * Move the cursor, and mark it as not stored yet.
   * @param {Checkpoint} checkpoint
   */
  #record(checkpoint, delayMs = 0) {
    this.#cursor = { offset: this.#cursor.offset, checkpoint, retry_after_ms: delayMs };
    this.#claim.unsent.set(this.path, this.#cursor);
  }
}

/**
 * Return whether a cursor has made less progress than another. Offsets sort lexicographically (PROTOCOL 8).
 * @param {Cursor} cursor
 * @param {Cursor} other
 */
function isBefore(cursor, other) {
  if (cursor.offset !== other.offset) return cursor.offset < other.offset;
  if (cursor.checkpoint.processed !== other.checkpoint.processed) {
    return cursor.checkpoint.processed < other.checkpoint.processed;
  }
  return cursor.checkpoint.failures < other.checkpoint.failures;
}

/**
 * Return an error's name and message as one printable line. A handler can throw any value.
 * @param {any} error
 */
function describe(error) {
  const name = error instanceof Error ? error.name : "Error";
  const message = typeof error === "string" ? error : error?.message;
  const text = typeof message === "string" && message ? `${name}: ${message}` : name;
  return text.slice(0, MAX_CAUSE_CHARS).replace(/[\p{C}\p{Z}]/gu, " ");
}
