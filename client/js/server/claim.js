// A claim in progress: its lease, its acknowledgements, and the turns of its streams.
import { sleep } from "../connection/abort.js";
import { StreamAttempts } from "./attempts.js";
import { ClusterError } from "./cluster.js";
import { keepAlive } from "./keep-alive.js";
import { encodePath } from "./paths.js";

/** How long a worker retries a request. The stream then frees its slot, and a later claim hands it out again. */
export const REQUEST_TIMEOUT_MS = 5000;
/** The pause after a failure, or after a claim that has achieved nothing. */
export const PAUSE_MS = 1000;
/** The interval at which a busy claim looks for work that has arrived since. */
const REVIEW_INTERVAL_MS = 500;
const HEARTBEATS_PER_LEASE = 3;
const LEASE_LOST_CODES = ["FENCED", "TOKEN_INVALID", "SUBSCRIPTION_NOT_FOUND"];
/** A timer with a longer delay fires at once. */
const MAX_TIMER_MS = 2 ** 31 - 1;

/**
 * @typedef {object} WorkOptions Give all workers of a subscription the same values.
 * @property {number} [maxAttempts] The number of failed attempts, by all workers together, after which a message is
 *   dead-lettered. The default is 5.
 * @property {number} [delayMs] The backoff after the first failure. It doubles with each failure, up to ten minutes.
 *   The default is one second.
 * @property {number} [timeoutMs] The time after which an attempt fails. The default is ten minutes. The worker then
 *   aborts `work.signal` and continues, even if the handler ignores the signal.
 * @property {number} [concurrency] The number of streams to process at once. The default is 10.
 * @property {(message: string, fields: {subscription: string, stream?: string, error?: unknown}) => void} [onWarning]
 *   Receives the failures that the worker handles itself. The default is `console.warn`.
 */

/**
 * @callback Handler Processes one message. If it throws, the message is retried and finally dead-lettered.
 * @param {import("./attempts.js").WorkItem} work
 * @returns {unknown}
 */

/**
 * @typedef {object} Grant The response to a claim.
 * @property {string} wake_id
 * @property {number} generation
 * @property {string} token
 * @property {number} lease_ttl_ms
 * @property {import("./attempts.js").PendingStream[]} streams
 */

/**
 * @typedef {object} Worker The state that the claims of one worker share.
 * @property {import("./cluster.js").Cluster} cluster
 * @property {string} subscription
 * @property {Handler} handler
 * @property {Required<WorkOptions>} options
 * @property {Map<string, import("./attempts.js").Cursor>} unsent By path, the cursors that are not stored yet. They
 *   outlive a lease, so that an outage neither repeats a processed message nor looks like a crash.
 */

/**
 * Validate the options, and fill in their defaults.
 * @param {Handler} handler
 * @param {WorkOptions} options
 * @returns {Required<WorkOptions>}
 */
export function resolveOptions(handler, options) {
  if (typeof handler !== "function") throw new TypeError("the handler must be a function that takes one work item");
  const { maxAttempts = 5, delayMs = 1000, timeoutMs = 600_000, concurrency = 10, onWarning = console.warn } = options;
  const numbers = { maxAttempts, delayMs, timeoutMs, concurrency };
  for (const [name, value] of Object.entries(numbers)) {
    if (!Number.isInteger(value) || value < 1 || value > MAX_TIMER_MS) {
      throw new RangeError(`invalid ${name} ${value}: expected an integer from 1 to ${MAX_TIMER_MS}`);
    }
  }
  return { ...numbers, onWarning };
}

/**
 * Return the URL of a subscription.
 * @param {import("./cluster.js").Cluster} cluster
 * @param {string} id
 * @param {string} [suffix] An action, such as `/claim`.
 */
export function subscriptionUrl(cluster, id, suffix = "") {
  return new URL(cluster.urlOf("__ds/subscriptions/") + encodePath(id).replaceAll("/", "%2F") + suffix);
}

/** The holder of one lease. It serves the pending streams round-robin, and sends heartbeats meanwhile. */
export class Claim {
  #grant;
  /** Aborted when the lease has ended, or another worker may hold it. */
  #lease = new AbortController();
  /** Aborted with the lease, and also when the worker stops. */
  #work = new AbortController();
  #isStalled = false;
  #hasStoredCursor = false;
  /** @type {StreamAttempts[]} */
  #waiting = [];
  /** @type {Set<StreamAttempts>} */
  #busy = new Set();
  #onTurnEnd = () => {};
  /**
   * The controllers of the handler calls in flight.
   * @type {Set<AbortController>}
   */
  attempts = new Set();

  /**
   * @param {Worker} worker
   * @param {Grant} grant
   */
  constructor({ cluster, subscription, handler, options, unsent }, grant) {
    this.cluster = cluster;
    this.subscription = subscription;
    this.handler = handler;
    this.options = options;
    this.unsent = unsent;
    this.generation = grant.generation;
    /** Aborted when no further attempt may start. */
    this.signal = this.#work.signal;
    this.requestOptions = { timeoutMs: REQUEST_TIMEOUT_MS };
    this.#grant = grant;
  }

  /** Whether the lease was lost because a handler had blocked the event loop. */
  get wasLostByStall() {
    return this.#isStalled && this.#lease.signal.aborted;
  }

  /**
   * Process the pending work, and end the lease.
   * @param {object} [options]
   * @param {() => Promise<Grant>} [options.repeatClaim] Returns the same lease with the work that is pending now.
   *   Without it, the claim ends after half a second, and leaves the remaining work to the next one.
   * @param {AbortSignal} [options.signal] Aborts the handler calls, without counting their attempts.
   * @throws {ClusterError} The lease was lost, or could not be ended.
   */
  async run({ repeatClaim, signal } = {}) {
    const stop = () => this.#abortWork(signal?.reason);
    if (signal?.aborted) stop();
    signal?.addEventListener("abort", stop);
    const heartbeats = this.#sendHeartbeats();
    try {
      await this.#serveStreams(repeatClaim);
      // The next claim would start at once and fail in the same way, for example for lack of quota.
      if (!this.#hasStoredCursor) await sleep(PAUSE_MS, this.signal).catch(() => {});
      await this.#ack({ done: true, idempotency_key: crypto.randomUUID() });
    } finally {
      signal?.removeEventListener("abort", stop);
      this.#lease.abort();
      await heartbeats;
    }
  }

  /**
   * Store the cursor of a stream. Each request names one stream, so a shard that is down cannot fail the others.
   * @param {string} path
   * @param {import("./attempts.js").Cursor} cursor
   */
  async store(path, cursor) {
    await this.#ack({ acks: [{ stream: path, ...cursor }] });
    this.unsent.delete(path);
    this.#hasStoredCursor = true;
  }

  /**
   * @param {string} message
   * @param {{stream?: string, error?: unknown}} fields
   */
  warn(message, fields) {
    this.options.onWarning(message, { subscription: this.subscription, ...fields });
  }

  /** @param {(() => Promise<Grant>) | undefined} repeatClaim */
  async #serveStreams(repeatClaim) {
    this.#waiting = this.#grant.streams.map((stream) => new StreamAttempts(this, stream));
    this.#waiting.sort((a, b) => a.suspicion - b.suspicion); // A message that may have killed a worker starts last.
    let reviewAtMs = performance.now() + REVIEW_INTERVAL_MS;
    let isEnding = false;
    for (;;) {
      if (!isEnding && !this.signal.aborted) this.#startTurns();
      if (this.#busy.size === 0) return;
      await this.#waitForTurnEnd();
      const hasWork = this.#busy.size > 0 || this.#waiting.length > 0;
      const canStartTurn = this.#busy.size < this.options.concurrency && !this.signal.aborted;
      if (hasWork && canStartTurn && performance.now() >= reviewAtMs) {
        if (repeatClaim) await this.#review(repeatClaim);
        else isEnding = true;
        reviewAtMs = performance.now() + REVIEW_INTERVAL_MS;
      }
    }
  }

  #startTurns() {
    while (this.#waiting.length > 0 && this.#busy.size < this.options.concurrency) {
      const [stream] = this.#waiting;
      const [other] = this.#busy;
      // A crash counts against every message in flight. Repeat those one at a time to find the culprit.
      if (other && (stream.suspicion > 0 || other.suspicion > 0)) return;
      this.#waiting.shift();
      this.#serveTurn(stream);
    }
  }

  /** @param {StreamAttempts} stream */
  async #serveTurn(stream) {
    this.#busy.add(stream);
    const turn = stream.serveTurn();
    // An expiry during a long handler call would delete the stream's unprocessed messages.
    keepAlive(this.cluster, stream.path, turn).catch((error) => {
      this.warn("cannot renew the TTL of a stream", { stream: stream.path, error });
    });
    try {
      if (await turn) this.#waiting.push(stream);
    } catch (error) {
      if (!this.#lease.signal.aborted) this.warn("leaving a stream to a later claim", { stream: stream.path, error });
    } finally {
      this.#busy.delete(stream);
      this.#onTurnEnd();
    }
  }

  /** Wait until a turn ends, or for one review interval. */
  async #waitForTurnEnd() {
    let timer;
    await new Promise((resolve) => {
      this.#onTurnEnd = () => resolve(undefined);
      timer = setTimeout(resolve, REVIEW_INTERVAL_MS);
    });
    clearTimeout(timer);
  }

  /**
   * Replace the waiting streams with those that are pending now.
   * @param {() => Promise<Grant>} repeatClaim
   */
  async #review(repeatClaim) {
    // The response may have outdated cursors for these streams, even if their turns end before it arrives.
    const busyPaths = new Set(Array.from(this.#busy, (stream) => stream.path));
    // After a failure, the work at hand continues. The heartbeats detect a lost lease.
    const grant = await repeatClaim().catch(() => undefined);
    if (!grant) return;
    if (grant.wake_id !== this.#grant.wake_id) {
      this.#loseLease(new ClusterError("the worker's lease has expired", { status: 409, code: "FENCED" }));
      return;
    }
    this.#grant = grant; // Its token expires later.
    const idle = grant.streams.filter(({ path }) => !busyPaths.has(path));
    const requeued = this.#waiting.filter(({ path }) => busyPaths.has(path));
    this.#waiting = [...idle.map((stream) => new StreamAttempts(this, stream)), ...requeued];
    // The other streams have had their chance. Under continuous load, a suspect at the end would wait forever.
    this.#waiting.sort((a, b) => Math.sign(b.suspicion) - Math.sign(a.suspicion));
  }

  async #sendHeartbeats() {
    const { signal } = this.#lease;
    const leaseMs = this.#grant.lease_ttl_ms;
    const intervalMs = leaseMs / HEARTBEATS_PER_LEASE;
    let renewedMs = performance.now();
    let waitMs = intervalMs;
    while (!signal.aborted) {
      const dueMs = performance.now() + waitMs;
      await sleep(waitMs, signal).catch(() => {});
      const sentMs = performance.now();
      if (signal.aborted) return;
      this.#isStalled = sentMs - dueMs > intervalMs;
      try {
        await this.#ack({}, { signal, timeoutMs: 0, attemptTimeoutMs: intervalMs });
        renewedMs = sentMs;
        waitMs = intervalMs;
      } catch (error) {
        // The lease has expired, even though no server could confirm it.
        if (performance.now() - renewedMs >= leaseMs) this.#loseLease(error);
        waitMs = intervalMs / 10; // The next attempt may reach another node.
      }
    }
  }

  /**
   * @param {object} fields
   * @param {import("./cluster.js").RequestOptions} options
   */
  async #ack(fields, options = this.requestOptions) {
    this.#lease.signal.throwIfAborted();
    const { wake_id, generation, token } = this.#grant;
    const url = subscriptionUrl(this.cluster, this.subscription, "/ack");
    const body = JSON.stringify({ wake_id, generation, ...fields });
    try {
      await this.cluster.request("POST", url, { ...options, headers: { Authorization: `Bearer ${token}` }, body });
    } catch (error) {
      if (error instanceof ClusterError && LEASE_LOST_CODES.includes(error.code)) this.#loseLease(error);
      throw error;
    }
  }

  /** @param {unknown} reason */
  #loseLease(reason) {
    this.#lease.abort(reason);
    this.#abortWork(reason);
  }

  /** @param {unknown} reason */
  #abortWork(reason) {
    this.#work.abort(reason);
    for (const attempt of this.attempts) attempt.abort(reason);
  }
}
