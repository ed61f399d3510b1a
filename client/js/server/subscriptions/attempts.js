// Attempts to process a message: counting, backoff and the decision to give up. The rules are those of the Python
// SDK's `subscriptions.attempts`, so workers in both languages can serve one subscription.
//
// A running checkpoint is stored before each attempt, by the grant or with the acknowledgement of the previous message.
// If the message kills the process, the next worker finds it, and counts the attempt as a failure.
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
// Only the loss of an attempt that ran alone raises the count beyond T. `batches.js` has the rules for several messages.

import { sleep } from "../../connection/abort.js";
import { ClusterError } from "../cluster.js";
import { keepAlive } from "../keep-alive.js";
import { writeDeadLetter } from "./appends.js";
import { Batch, NO_NARROWING, narrowAfterFailure, narrowAfterSuccess } from "./batches.js";
import { callHandler } from "./handlers.js";
import { AppendReader } from "./reader.js";
import { PAUSE_MS, parseJson, REQUEST_OPTIONS } from "./requests.js";

/** @import { Append } from "./appends.js" */

const MAX_DELAY_MS = 600_000;
/** The backoff of a stream whose next append is lost, or is in a bucket that is unavailable. */
const UNREADABLE_BACKOFF_MS = 60_000;
const MAX_CAUSE_CHARS = 200;
const WORKER_LOST = "WorkerLost: the worker crashed, hung or was disconnected during the attempt";
const UNWRITABLE = "; cannot write the dead-letter stream (fix this, or skip the message): ";
/** The errors that are not temporary, but are no fault of the message either. */
const OUTAGE_CODES = ["quota_exceeded", "outcome_unknown"];
export const NO_CHECKPOINT = { checksum: 0, processed: 0, failures: 0, error: "", running: false, dead_letters: 0 };

/**
 * @typedef {object} WorkItem One message of a JSON stream, or one append of any other stream. With `batchSize`, one
 *   or more of them.
 * @property {string} subscription The subscription's ID.
 * @property {string} path The stream's path.
 * @property {Uint8Array} data The message. With `batchSize`, a JSON array of the messages, or their concatenation.
 * @property {() => any} json Parses the message. With any `batchSize`, even 1, it returns an array of the messages.
 * @property {() => Uint8Array[]} messages Returns each message, which is an append unless the stream holds JSON.
 * @property {string} position A value for the last message that increases with each message of the path.
 * @property {(position: string) => import("./batches.js").Messages} after Omits the messages up to the `position` of an
 *   earlier item of this path. A retry can start or end at another message than the attempt that has committed them.
 * @property {string} nextOffset The offset just after the append that contains the last message.
 * @property {number} index The first message's number in its append. With `path` and `nextOffset`, it identifies a
 *   single message.
 * @property {number} attempt One more than the number of the message's failed attempts. Such a message is not batched.
 * @property {number} generation It increases with every grant, so it can fence writes to other systems.
 * @property {AbortSignal} signal Aborted if the attempt times out, the lease is lost or the worker stops. If the
 *   handler has read this property, the message is then repeated, even if the handler returns.
 */

/**
 * The progress within the append that follows an offset.
 * @typedef {{checksum: number, processed: number, failures: number, error: string, running: boolean,
 *   dead_letters: number}} Checkpoint
 */
/** @typedef {{path: string, acked_offset: string, tail_offset: string, checkpoint?: Checkpoint}} PendingStream */

/** The attempts on one stream, from its grant until `close` returns it. */
export class StreamAttempts {
  #pool;
  #claim;
  #stream;
  #closing = Promise.withResolvers();
  /** @type {Append | undefined} */
  #append;
  /** @type {Batch | undefined} */
  #batch;
  #reader;
  #offset;
  #checkpoint;
  /** @type {import("./batches.js").Narrowing} */
  #narrowing;
  /** The time for which the server must withhold the stream after its return. */
  #backoffMs;
  #isStartStored;
  /** Whether the server may have the start of an attempt that has not ended. */
  #isRunning;
  #isStopped = false;
  #countsAsCrash = false;

  /**
   * @param {import("./pool.js").Pool} pool
   * @param {import("./claim.js").Claim} claim
   * @param {import("./claim.js").HeldStream} stream
   */
  constructor(pool, claim, stream) {
    const { grant } = stream;
    const unsent = claim.recall(grant);
    this.#pool = pool;
    this.#claim = claim;
    this.#stream = stream;
    this.#offset = (unsent ?? grant).offset;
    this.#checkpoint = (unsent ?? grant).checkpoint;
    this.#reader = new AppendReader(pool, stream);
    this.#narrowing = (unsent ?? grant).narrowing ?? NO_NARROWING;
    this.#backoffMs = unsent?.retry_after_ms ?? 0;
    this.#isStartStored = grant.is_started && !unsent;
    this.#isRunning = grant.is_started || grant.checkpoint.running;
    if (this.#checkpoint.running && this.#narrowing.limit > 1) {
      this.#narrowing = { suspects: this.#narrowing.suspects, limit: 1 };
      this.#update({ running: false });
    } else if (this.#checkpoint.running) {
      const isCounted = this.mustRunAlone || this.#checkpoint.failures < this.#isolationFailures;
      this.#update({ running: false, failures: this.#checkpoint.failures + Number(isCounted), error: WORKER_LOST });
    }
    if (this.#batchSize === 1) this.#narrowing = NO_NARROWING;
    // An expiry during a long attempt would delete the stream's unprocessed messages.
    keepAlive(pool.cluster, grant.path, this.#closing.promise).catch((error) => {
      stream.warn("cannot renew the TTL of a stream", error);
    });
  }

  /** Whether this grant allows another attempt. */
  get hasWork() {
    return this.#isPending && !this.#isStopped && !this.#stream.signal.aborted;
  }

  /** Whether the next attempt decides if the message kills its worker, and must therefore run alone. */
  get mustRunAlone() {
    return this.#wasLost && this.#checkpoint.failures === this.#isolationFailures;
  }

  get #isPending() {
    return this.#offset < this.#stream.grant.tail && this.#backoffMs === 0;
  }

  get #batchSize() {
    return this.#pool.options.batchSize ?? 1;
  }

  get #maxMessages() {
    return this.#checkpoint.failures > 0 ? 1 : Math.min(this.#narrowing.limit || Infinity, this.#batchSize);
  }

  get #wasLost() {
    return this.#checkpoint.error === WORKER_LOST;
  }

  get #isolationFailures() {
    return Math.max(2, this.#pool.options.maxAttempts - 1);
  }

  get #isExhausted() {
    const { failures } = this.#checkpoint;
    return this.#wasLost ? failures > this.#isolationFailures : failures >= this.#pool.options.maxAttempts;
  }

  /** Start an attempt on the next message. Return false if there is none, or if it needs no attempt. */
  async start() {
    this.#append ??= await this.#readAppend();
    const append = this.#append;
    if (!append) return false;
    const following = this.#maxMessages > 1 ? this.#reader.peek(append.nextOffset) : undefined;
    const batch = new Batch(append, this.#checkpoint.processed, following, this.#maxMessages, this.#reader.maxBytes);
    this.#batch = batch;
    if (batch.count === 0) {
      this.#advance(append, batch); // An operator has skipped the append's last message.
    } else if (this.#isExhausted) {
      await this.#deadLetter(append, batch);
    } else {
      if (this.#narrowing.suspects === 0) this.#reader.prefetch(batch.nextOffset);
      if (this.#narrowing.suspects === 0 && batch.count > 1) {
        // The next worker must know the size, which a grant has not stored.
        this.#narrowing = { suspects: batch.count, limit: batch.count };
        this.#isStartStored = false;
      }
      if (!this.#isStartStored && !(await this.#storeStart(batch))) return false;
      this.#reader.isBuffered = false; // The rest of the append is delivered even if the stream is deleted.
      return this.hasWork;
    }
    return false;
  }

  /** Call the handler for the attempt that has started, and record its outcome. */
  async finish() {
    const append = /** @type {Append} */ (this.#append);
    const batch = /** @type {Batch} */ (this.#batch);
    const { handler, timeoutMs, batchSize } = this.#pool.options;
    const { grant, generation, signal } = this.#stream;
    const index = this.#checkpoint.processed;
    const work = {
      subscription: this.#claim.subscription,
      path: grant.path,
      ...(batchSize === undefined ? describeMessage(append.message(index)) : batch.after("")),
      position: batch.position,
      after: (/** @type {string} */ position) => batch.after(position),
      nextOffset: batch.nextOffset,
      index,
      attempt: this.#checkpoint.failures + 1,
      generation,
    };
    const { type, error } = await callHandler(handler, work, timeoutMs, signal);
    if (type === "succeeded") this.#advance(append, batch);
    else if (type === "failed") this.#fail(error, batch);
    else this.#countsAsCrash = this.#claim.stalled.has(grant.path);
  }

  /** Store the cursor now. If the server cannot, return false, and leave the stream to a later grant. */
  async store({ isRunning = false } = {}) {
    if (this.#stream.signal.aborted) return false;
    this.#isRunning = isRunning;
    const result = await this.#claim.store(this.#buildAck());
    const { path } = this.#stream.grant;
    if (isRunning) this.#reader.recordStart(result?.unconfirmed?.includes(path) === false);
    if (result?.unstored.includes(path)) await this.#leave();
    return this.hasWork;
  }

  /** @param {Batch} batch Return whether it may be delivered. Data that was read ahead may have been deleted. */
  async #storeStart(batch) {
    if (!(await this.store({ isRunning: true }))) return false;
    const reader = this.#reader;
    if (reader.isBuffered && !reader.isConfirmed) {
      this.#append = undefined;
      return false;
    }
    return reader.isConfirmed || !batch.rest;
  }

  /** Return the stream. An attempt that has not ended counts as interrupted, unless it has blocked the event loop. */
  close() {
    this.#closing.resolve(undefined);
    this.#isRunning &&= this.#isPending;
    this.#claim.release(this.#stream.grant.path, this.#countsAsCrash ? undefined : this.#buildAck());
  }

  #buildAck() {
    const checkpoint = { ...this.#checkpoint, running: this.#isRunning };
    const ack = { path: this.#stream.grant.path, offset: this.#offset, checkpoint, retry_after_ms: this.#backoffMs };
    return this.#narrowing.suspects > 0 ? { ...ack, narrowing: this.#narrowing } : ack;
  }

  /** End this grant after a pause, because the next one may follow at once, and fail in the same way. */
  async #leave(pauseMs = PAUSE_MS) {
    this.#isStopped = true;
    this.#isRunning = false;
    await sleep(pauseMs, this.#stream.signal).catch(() => {});
  }

  async #readAppend() {
    const append = await this.#reader.read(this.#offset).catch((error) => this.#handleReadError(error));
    if (!append) return undefined;
    if (append.messageCount === 0) return void (await this.#leave());
    const { processed, dead_letters } = this.#checkpoint;
    const checksum = append.computeChecksum();
    // If a grant has started the lost attempt, it had no checksum.
    const isSame = checksum === this.#checkpoint.checksum || (this.#wasLost && processed === 0);
    this.#update({ ...(isSame ? {} : NO_CHECKPOINT), checksum, dead_letters });
    return append;
  }

  /** @param {any} error A failed read. It counts no failure against the message. */
  async #handleReadError(error) {
    if (this.#stream.signal.aborted) return;
    if ([404, 410].includes(error?.status)) {
      this.#stream.warn("unprocessed data was deleted; skipping it");
      return this.#leave(0); // The next grant has the new offset, if work remains.
    }
    try {
      if (![400, 424, 503].includes(error?.status)) throw error;
      await this.#reader.readOne("now"); // The tail never depends on the bucket. If this fails too, the shard is down.
    } catch {
      this.#stream.warn("stream is unavailable; leaving its data to a later grant", error);
      return this.#leave();
    }
    this.#stream.warn("cannot read stream; backing off", error);
    // The server ignores a checkpoint with the checksum 0.
    this.#update({ checksum: this.#checkpoint.checksum || 1, error: `${error.code}: cannot read the next message` });
    this.#backoffMs = UNREADABLE_BACKOFF_MS;
  }

  /**
   * Move past a batch that is processed or dead-lettered.
   * @type {(append: Append, batch: Batch) => void}
   */
  #advance(append, batch) {
    const { checksum, dead_letters } = this.#checkpoint;
    if (batch.endIndex < append.messageCount) {
      this.#endAttempt({ ...NO_CHECKPOINT, checksum, processed: batch.endIndex, dead_letters });
    } else {
      this.#offset = batch.nextOffset;
      this.#append = undefined;
      this.#endAttempt({ ...NO_CHECKPOINT, dead_letters });
    }
    const isDone = this.#offset >= this.#stream.grant.tail;
    this.#narrowing = isDone ? NO_NARROWING : narrowAfterSuccess(this.#narrowing, batch);
  }

  /**
   * Record a failure. It does not count against the message during an outage or a lack of quota.
   * @type {(error: unknown, batch: Batch) => void}
   */
  #fail(error, batch) {
    const isOutage = error instanceof ClusterError && (error.isTemporary || OUTAGE_CODES.includes(error.code));
    if (batch.count > 1 && !isOutage) {
      this.#narrowing = narrowAfterFailure(batch);
      this.#endAttempt({});
      return this.#stream.warn("failed to process batch; splitting it", error);
    }
    const failures = this.#checkpoint.failures + (isOutage ? 0 : 1);
    this.#endAttempt({ failures, error: describe(error) }, { backsOff: failures < this.#pool.options.maxAttempts });
    this.#stream.warn("failed to process message", error);
  }

  /** @type {(append: Append, batch: Batch) => Promise<void>} */
  async #deadLetter(append, batch) {
    // Store the last failure first. Otherwise, the next worker could process a message that is dead-lettered.
    if (!(await this.store())) return;
    const path = `${this.#stream.grant.path}.dead-letters/${this.#claim.subscription}`;
    try {
      await this.#reader.readOne("now"); // A deleted stream must leave no copy of its message.
      await writeDeadLetter(this.#pool.cluster, path, append, this.#checkpoint, REQUEST_OPTIONS);
    } catch (error) {
      if (this.#stream.signal.aborted) return;
      const cause = this.#checkpoint.error.split(UNWRITABLE)[0];
      this.#endAttempt({ error: cause + UNWRITABLE + describe(error) }, { backsOff: true });
      return this.#stream.warn("cannot write dead-letter stream", error);
    }
    this.#update({ dead_letters: this.#checkpoint.dead_letters + 1 });
    this.#advance(append, batch);
    this.#stream.warn("dead-lettered message");
  }

  /** @param {Partial<Checkpoint>} changes */
  #endAttempt(changes, { backsOff = false } = {}) {
    this.#update(changes);
    this.#isStartStored = false;
    this.#isRunning = false;
    const delayMs = this.#pool.options.delayMs * 2 ** (this.#checkpoint.failures - 1);
    if (backsOff) this.#backoffMs = Math.ceil(Math.min(delayMs, MAX_DELAY_MS));
  }

  /** @param {Partial<Checkpoint>} changes */
  #update(changes) {
    this.#checkpoint = { ...this.#checkpoint, ...changes };
  }
}

/** @param {Uint8Array} data The only message of a work item. */
function describeMessage(data) {
  return { data, json: () => parseJson(data), messages: () => [data] };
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
