// An idempotent producer that stores one model answer under a writer lease.
//
// Chunks wait for a flush tick that all writers share, so that the cluster commits their appends together. Two kinds of
// chunk are appended at once, together with those that precede them:
// - The answer's start chunk. Pages show the failure of a later append only if the answer has started.
// - A chunk for which the user or the source waits: the first text of a part, or a chunk that needs a commit. This
//   happens at most once between two ticks, so a source with many small parts can at most double the rate of appends.
//
// A writer whose timers are late stops reading from the model until its chunks are stored. A backlog is read through
// promises alone, so the writers would otherwise drain it in one turn of the event loop, during which no request renews
// a lease. After the flush, the overdue timers run once. The pause then ends even if they are late again, so every
// answer progresses under overload. The writer reads for its share of a budget before it pauses again. Other work may
// be the cause of the lag, and one chunk per commit would not keep up with the model.
import { sleep } from "../connection/abort.js";
import { ChunkBatch } from "./chunk-batch.js";
import { ClusterError } from "./cluster.js";
import { LagProbe } from "./lag-probe.js";
import { WRITE_TIMEOUT_MS } from "./lease-keeper.js";

const FLUSH_INTERVAL_MS = 50;
const START_TYPES = ["start", "RUN_STARTED"];
/** How long the source of an interrupted answer may take to end, which includes the application's callbacks. */
const DRAIN_TIMEOUT_MS = 10_000;
/** The same timeout after a shutdown has interrupted the answer. The handler's `onFinish` must still run after it. */
const SHUTDOWN_DRAIN_TIMEOUT_MS = 2000;
export const SHUTDOWN_MESSAGE = "a shutdown interrupted the response";
/** The writer stops reading from the model while it has queued this many characters. */
const MAX_QUEUED_LENGTH = 1 << 18;
/** How long all writers together may read after their pauses. A budget per writer would fail answers in a burst. */
const READ_BUDGET_MS = 100;
/** The rejections that a writer gets after a stop, or after its own last append. */
const STOPPED_CODES = ["stream_closed", "producer_fenced", "lease_not_held"];
const ENDED_CODES = [...STOPPED_CODES, "lease_expired", "not_found", "deleted"];

/** The number of answers that this process is writing. They share `READ_BUDGET_MS`. */
let answerCount = 0;

/**
 * Starts the model call, and returns its chunks. Pass the signal to the call, so that a stop cancels it.
 * @typedef {(signal: AbortSignal) => AsyncIterable<any> | Promise<AsyncIterable<any>>} Generate
 */

/**
 * @typedef {object} AnswerFormat
 * @property {(offset: string | undefined, options: import("./cluster.js").RequestOptions) =>
 *   Promise<Record<string, string>>} appendHeaders Returns the headers of an append, except for its sequence number.
 *   It receives the offset after the previous append, and the options for any request that it sends.
 * @property {import("./lease-keeper.js").LeaseKeeper} lease
 * @property {Record<string, string>} endHeaders The headers with which the last append ends the lease.
 * @property {number} [firstSequence] The sequence number of the first append. The default is 0.
 * @property {number} [ticksPerAppend] The number of flush ticks between two appends. The default is 1.
 * @property {string} finishType The type of the chunk that marks an answer as complete.
 * @property {(chunk: any) => import("./chunk-batch.js").Chunk[]} toStored Returns what to store for a chunk of the
 *   source. It goes into one append.
 * @property {(chunk: any) => boolean} [needsCommit] Receives each chunk of the source. If it returns true, the writer
 *   reads no further chunk until this one is committed.
 * @property {() => Promise<void>} storeFailure Ends the answer with an error.
 * @property {AbortSignal} [shutdownSignal] Fails the answer, after the chunks that the writer has received are stored.
 * @property {(texts: string[]) => {before?: string, after?: string}} [planFinalMessage] Receives the chunks of each
 *   append. It returns the lease's new final messages, if any, which are set before and after that append.
 */

/**
 * Return whether a rejection means that the answer has already ended.
 * @param {unknown} error
 */
export function hasEnded(error) {
  return error instanceof ClusterError && ENDED_CODES.includes(error.code);
}

/**
 * Return whether a writer has used its share of the read budget since its last pause.
 * @param {number} resumedAtMs
 */
function hasUsedReadShare(resumedAtMs) {
  return performance.now() - resumedAtMs >= READ_BUDGET_MS / answerCount;
}

/** The writer of one answer. It sends heartbeats only during its calls, so the lease of an abandoned one expires. */
export class AnswerWriter {
  #cluster;
  #path;
  #format;
  #sequence;
  /** @type {string | undefined} */
  #nextOffset;
  /** Aborted with the first error. That ends the model call and all requests. */
  #controller = new AbortController();
  /** Ends only the model call. */
  #sourceController = new AbortController();
  /** @type {ClusterError | undefined} The rejection that has revealed the end of the answer. */
  #endedBy;
  #queue = new ChunkBatch();
  #intervalMs;
  #hasStarted = false;
  /** Whether the queued chunks skip the tick. */
  #isUrgent = false;
  /** The number of the last interval in which `#expedite` has skipped the tick. */
  #expeditedInterval = -1;
  /** @type {((value?: unknown) => void) | undefined} Ends the wait for the tick. */
  #wake;
  /** @type {Promise<void> | undefined} */
  #flushing;

  /**
   * @param {import("./cluster.js").Cluster} cluster
   * @param {string} path
   * @param {AnswerFormat} format
   */
  constructor(cluster, path, format) {
    this.#cluster = cluster;
    this.#path = path;
    this.#format = format;
    this.#sequence = format.firstSequence ?? 0;
    this.#intervalMs = FLUSH_INTERVAL_MS * (format.ticksPerAppend ?? 1);
    const { signal } = this.#controller;
    signal.addEventListener("abort", () => this.#sourceController.abort(signal.reason));
    format.shutdownSignal?.addEventListener("abort", () => this.#failAfterFlush());
  }

  /**
   * Store chunks that precede the model's.
   * @param {unknown[]} chunks
   */
  write(chunks) {
    return this.#runUnderLease(() => {
      for (const chunk of chunks.flatMap(this.#format.toStored)) this.#queue.add(chunk);
      return this.#append();
    });
  }

  /**
   * Return a source for an official helper. Iterating it stores the whole answer, and yields nothing, because the
   * helpers' own appends are not idempotent. It ends normally after a stop, and throws after a failure. In both
   * cases, it first waits up to 10 seconds for the model's chunks to end, so that callbacks such as `onFinish` run.
   * @param {Generate} generate
   * @returns {AsyncGenerator<never, void, void>}
   */
  async *toSource(generate) {
    const draining = new AbortController();
    const lagProbe = new LagProbe();
    let copying = Promise.resolve();
    answerCount++;
    try {
      await this.#runUnderLease(() => {
        copying = this.#copy(generate, lagProbe, draining.signal);
        return copying;
      });
    } finally {
      // `#copy` cannot stop the probe, because it never returns if the model hangs.
      lagProbe.stop();
      answerCount--;
      const timeoutMs = this.#format.shutdownSignal?.aborted ? SHUTDOWN_DRAIN_TIMEOUT_MS : DRAIN_TIMEOUT_MS;
      await Promise.race([copying, sleep(timeoutMs, draining.signal)]).catch(() => {});
      draining.abort();
    }
  }

  /** A tool whose result is still queued would otherwise run again when the answer is continued. */
  async #failAfterFlush() {
    this.#sourceController.abort();
    await this.#flushing;
    this.#controller.abort(new Error(SHUTDOWN_MESSAGE));
  }

  /** @param {() => Promise<void>} work */
  async #runUnderLease(work) {
    const { signal } = this.#controller;
    if (signal.aborted) return;
    const heartbeats = new AbortController();
    try {
      // The work may never settle, because a silent model can ignore the signal.
      await new Promise((resolve, reject) => {
        signal.addEventListener("abort", () => reject(signal.reason));
        this.#sendHeartbeats(heartbeats.signal).catch(reject);
        work().then(resolve, reject);
      }).finally(() => heartbeats.abort());
    } catch (error) {
      this.#controller.abort();
      // If this fails, the expiry of the lease appends the same chunk.
      if (!this.#endedBy) await this.#format.storeFailure().catch(() => {});
      if (!STOPPED_CODES.includes(this.#endedBy?.code ?? "")) throw error;
    }
  }

  /**
   * @param {Generate} generate
   * @param {LagProbe} lagProbe
   * @param {AbortSignal} drainSignal Aborted when the writer no longer waits for the source.
   */
  async #copy(generate, lagProbe, drainSignal) {
    const { signal } = this.#sourceController;
    // A finish chunk is held back, so that it is stored atomically with the end of the lease.
    const held = [];
    let resumedAtMs = -Infinity;
    try {
      for await (const chunk of await generate(signal)) {
        if (signal.aborted) {
          // Discard the chunk, because cancelling a `ReadableStream` would not wait for its callbacks. The pause lets
          // the timeout fire even if the source never waits.
          await sleep(0, drainSignal);
          continue;
        }
        const stored = this.#format.toStored(chunk);
        this.#enqueue(held.splice(0));
        if (chunk.type === this.#format.finishType) held.push(...stored);
        else this.#enqueue(stored);
        if (this.#format.needsCommit?.(chunk) || (lagProbe.isLagging && hasUsedReadShare(resumedAtMs))) {
          await this.#waitForCommit();
          // While many sockets are ready, Node.js polls them up to 48 times before it runs a heartbeat's timer.
          if (lagProbe.isLagging && !signal.aborted) await sleep(0);
          resumedAtMs = performance.now();
        } else if (this.#queue.length > MAX_QUEUED_LENGTH) {
          await this.#flushing;
        }
      }
    } catch (error) {
      // The caller gets only the error that has ended the answer, but this one may be a failure to save it.
      const isCancellation = error === signal.reason || /** @type {Error} */ (error)?.name === "AbortError";
      if (signal.aborted && !isCancellation) console.error("the source of an interrupted answer failed", error);
      throw error;
    } finally {
      await this.#flushing;
    }
    signal.throwIfAborted();
    for (const chunk of held) this.#queue.add(chunk);
    await this.#append(this.#format.endHeaders);
  }

  /** @param {import("./chunk-batch.js").Chunk[]} chunks */
  #enqueue(chunks) {
    if (chunks.length === 0) return;
    if (!this.#hasStarted) this.#isUrgent = chunks.some(({ type }) => START_TYPES.includes(String(type)));
    this.#hasStarted = true;
    for (const chunk of chunks) {
      const isFirstText = this.#queue.add(chunk);
      if (isFirstText) this.#expedite();
    }
    this.#flushing ??= this.#flush().catch((error) => this.#controller.abort(error));
  }

  #expedite() {
    const interval = Math.floor(Date.now() / this.#intervalMs);
    if (interval === this.#expeditedInterval) return;
    this.#expeditedInterval = interval;
    this.#isUrgent = true;
    this.#wake?.();
  }

  /** Wait until the queued chunks are committed, or until the model call is cancelled. */
  async #waitForCommit() {
    this.#expedite();
    const { signal } = this.#sourceController;
    const waiting = new AbortController();
    const cancelled = new Promise((resolve) => signal.addEventListener("abort", resolve, { signal: waiting.signal }));
    await Promise.race([this.#flushing, cancelled]);
    waiting.abort();
  }

  async #flush() {
    while (this.#queue.length > 0) {
      if (!this.#isUrgent) await this.#waitForTick();
      this.#isUrgent = false;
      await this.#append();
    }
    this.#flushing = undefined;
  }

  async #waitForTick() {
    const { promise, resolve } = Promise.withResolvers();
    this.#wake = resolve;
    const timer = setTimeout(resolve, this.#intervalMs - (Date.now() % this.#intervalMs));
    await promise;
    clearTimeout(timer);
  }

  /**
   * Store the queued chunks.
   * @param {Record<string, string>} [endHeaders] Given for the last append.
   */
  async #append(endHeaders) {
    const texts = this.#queue.take();
    const { signal } = this.#controller;
    const appendHeaders = await this.#format.appendHeaders(this.#nextOffset, { signal, timeoutMs: WRITE_TIMEOUT_MS });
    const headers = { ...appendHeaders, "Producer-Seq": String(this.#sequence++), ...endHeaders };
    const body = texts.length > 0 ? `[${texts.join(",")}]` : undefined;
    const { before, after } = this.#format.planFinalMessage?.(texts) ?? {};
    if (before && !endHeaders) await this.#setFinalMessage(before);
    const response = await this.#send("POST", { headers, body, signal });
    this.#nextOffset = response.headers["stream-next-offset"];
    if (after && !endHeaders) await this.#setFinalMessage(after);
  }

  /** @param {string} body */
  async #setFinalMessage(body) {
    const headers = this.#format.lease.renewalHeaders;
    await this.#send("PATCH", { headers, body, signal: this.#controller.signal });
  }

  /** @param {AbortSignal} signal */
  async #sendHeartbeats(signal) {
    try {
      await this.#format.lease.sendHeartbeats(signal);
    } catch (error) {
      if (hasEnded(error)) this.#endedBy ??= /** @type {ClusterError} */ (error);
      throw error;
    }
  }

  /**
   * @param {string} method
   * @param {import("./cluster.js").RequestOptions} options
   */
  async #send(method, options) {
    // An acknowledged retry can be a duplicate, which renews nothing. So the time of the first attempt counts.
    const sentAtMs = performance.now();
    try {
      const response = await this.#cluster.send(method, this.#path, { ...options, timeoutMs: WRITE_TIMEOUT_MS });
      this.#format.lease.recordRenewal(sentAtMs);
      return response;
    } catch (error) {
      if (hasEnded(error)) this.#endedBy ??= /** @type {ClusterError} */ (error);
      throw error;
    }
  }
}
