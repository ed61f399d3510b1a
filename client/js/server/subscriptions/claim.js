// The streams that a worker holds in one subscription. They change only through exchanges, one at a time.
import { sleep } from "../../connection/abort.js";
import { ClusterError } from "../cluster.js";
import { isRetryable, PAUSE_MS, REQUEST_TIMEOUT_MS } from "./requests.js";

/** @import { Ack, ExchangeResult, Grant } from "./requests.js" */

const HEARTBEATS_PER_LEASE = 3;
/** A failed exchange is retried early, because the next attempt may reach another node. */
const RETRIES_PER_LEASE = 30;
/** The bounds on the wait for the slots of the previous exchange: a multiple of its duration, and a maximum. */
const MERGE_WAIT_FACTOR = 2;
const MAX_MERGE_WAIT_MS = 100;
const UNAPPLIED_CODES = ["unavailable", "upgrade_incomplete", "quota_exceeded"];

/**
 * @typedef {object} HeldStream A stream that a slot serves.
 * @property {Grant} grant
 * @property {number} generation
 * @property {AbortSignal} signal Aborted when the lease is lost, or the worker interrupts its attempts.
 * @property {(message: string, error?: unknown) => void} warn
 */

/** The client of one claim. The requests of all slots that wait at the same time share one exchange. */
export class Claim {
  #pool;
  #id = crypto.randomUUID();
  #sequence = 0;
  /** The paths that the server counts as part of the claim. */
  #held = new Set();
  /** By path, the cursors that are not stored. They outlive a lease, so that an outage repeats no message. */
  #unsent = /** @type {Map<string, Ack>} */ (new Map());
  #takers = /** @type {((stream?: HeldStream) => void)[]} */ ([]);
  #waiters = /** @type {Map<string, (result?: ExchangeResult) => void>} */ (new Map());
  /** The heartbeat and the expiry. They exist for as long as the claim may. */
  #timers = /** @type {number[]} */ ([]);
  #leaseMs = REQUEST_TIMEOUT_MS;
  /** The paths whose slots have made no request since the latest exchange answered them. */
  #answered = new Set();
  #allRequests = Promise.withResolvers();
  #mergeUntilMs = 0;
  #isDue = false;
  #isSending = false;
  /** By path, the streams that slots are serving. */
  served = /** @type {Map<string, AbortController>} */ (new Map());
  /** The served paths that were lost because the event loop was blocked. */
  stalled = new Set();
  /** The time after which a failed exchange is not retried. */
  giveUpAtMs = Infinity;

  /**
   * @param {import("./pool.js").Pool} pool
   * @param {string} subscription
   */
  constructor(pool, subscription) {
    this.#pool = pool;
    this.subscription = subscription;
  }

  /** Whether the claim may exist on the server, or is about to. */
  get isActive() {
    return this.served.size > 0 || this.#timers.length > 0 || this.#isSending;
  }

  get isUnused() {
    return !this.isActive && this.#unsent.size === 0;
  }

  /** Whether a slot still serves a stream of a lost lease. That stream must not be granted again meanwhile. */
  get isLost() {
    return !this.#held.isSupersetOf(this.served);
  }

  /** Whether the claim holds nothing and awaits a response, which can take long during an outage. */
  get isStarting() {
    return this.#isSending && this.#sequence > 0 && this.#held.size === 0;
  }

  /** Whether the server knows of every stream that was returned. */
  get isSettled() {
    return this.#held.isSubsetOf(this.served);
  }

  /** @returns {Promise<HeldStream | undefined>} A stream that the caller must `release`, if one is granted. */
  take() {
    this.#schedule();
    return new Promise((resolve) => this.#takers.push(resolve));
  }

  /** @param {Grant} grant A stream, whose unsent cursor is returned unless the server has it or a later one. */
  recall(grant) {
    const ack = this.#unsent.get(grant.path);
    this.#unsent.delete(grant.path);
    return ack && supersedes(ack, grant) ? { ...ack, checkpoint: { ...ack.checkpoint, running: false } } : undefined;
  }

  /**
   * @param {Ack} ack The cursor of a stream that the caller keeps.
   * @returns {Promise<ExchangeResult | undefined>} The response, unless the stream's signal is aborted first.
   */
  store(ack) {
    this.#record(ack.path, ack);
    const { promise, resolve } = Promise.withResolvers();
    this.#waiters.set(ack.path, resolve);
    this.#schedule();
    return promise;
  }

  /**
   * @param {string} path The stream to return.
   * @param {Ack} [ack] Its cursor. A running checkpoint reports an interrupted attempt.
   */
  release(path, ack) {
    this.served.delete(path);
    this.stalled.delete(path);
    this.#record(path, ack);
    if (this.#held.has(path)) this.#schedule();
  }

  /** @param {unknown} reason The reason with which the signals of all served streams are aborted. */
  interrupt(reason) {
    for (const controller of this.served.values()) controller.abort(reason);
    for (const resolve of this.#waiters.values()) resolve();
    this.#waiters.clear();
  }

  /** @type {(path: string, ack?: Ack) => void} */
  #record(path, ack) {
    if (ack) this.#unsent.set(path, ack);
    this.#answered.delete(path);
    if (this.#answered.size === 0) this.#allRequests.resolve(undefined);
  }

  /** Let the slots of the previous exchange share the next one too, if their messages are short. */
  async #waitForRequests() {
    const waitMs = this.#mergeUntilMs - performance.now();
    if (this.#answered.size > 0 && waitMs > 0) {
      this.#allRequests = Promise.withResolvers();
      const timer = setTimeout(this.#allRequests.resolve, waitMs);
      await this.#allRequests.promise;
      clearTimeout(timer);
    }
    // A timer takes a millisecond, so skip it if all slots are waiting.
    if (this.#waiters.size === 0 || this.#waiters.size < this.served.size) await sleep(0);
  }

  async #schedule() {
    this.#isDue = true;
    if (this.#isSending) return;
    this.#isSending = true;
    while (this.#isDue) {
      await this.#waitForRequests();
      this.#isDue = false;
      const takers = this.#takers.splice(0);
      const eligible = this.isLost ? [] : takers;
      const isSent = await this.#send(eligible).catch((error) => this.#handleError(error, eligible.length > 0));
      for (const resolve of takers) resolve(); // This has no effect on those that have a grant.
      this.#pool.review(this);
      if (!isSent && this.#timers.length > 0) {
        await sleep(Math.min(this.#leaseMs / RETRIES_PER_LEASE, PAUSE_MS));
        this.#isDue = this.#timers.length > 0 || this.#takers.length > 0;
      }
    }
    this.#isSending = false;
    this.#pool.review(this);
  }

  /** @param {((stream: HeldStream) => void)[]} takers */
  async #send(takers) {
    const keep = [...this.#held].filter((path) => this.served.has(path));
    const acks = [...this.#held].flatMap((path) => this.#unsent.get(path) ?? []);
    const waiting = [...this.#waiters.keys()];
    this.#sequence++; // A retry needs a new number too, which fences the earlier attempt.
    const request = { claim_id: this.#id, sequence: this.#sequence, acks, keep, take: takers.length };
    const timeoutMs = Math.min(keep.length > 0 ? this.#leaseMs / HEARTBEATS_PER_LEASE : Infinity, REQUEST_TIMEOUT_MS);
    const sentMs = performance.now();
    const result = await this.#pool.exchange(this.subscription, request, timeoutMs);
    for (const ack of acks) {
      if (this.#unsent.get(ack.path) === ack && !result.unstored.includes(ack.path)) this.#unsent.delete(ack.path);
    }
    for (const path of waiting) {
      this.#waiters.get(path)?.(result);
      this.#waiters.delete(path);
    }
    this.#held = new Set(keep);
    for (const [index, grant] of result.grants.entries()) takers[index](this.#hold(grant, result.generation));
    const answered = [...acks, ...result.grants].map((cursor) => cursor.path);
    this.#answered = new Set(answered.filter((path) => this.served.has(path)));
    const nowMs = performance.now();
    this.#mergeUntilMs = nowMs + Math.min(MERGE_WAIT_FACTOR * (nowMs - sentMs), MAX_MERGE_WAIT_MS);
    this.#isDue ||= !this.isSettled;
    this.#leaseMs = result.lease_ttl_ms;
    this.#stopTimers();
    if (this.#held.size > 0) this.#startTimers(sentMs);
    return true;
  }

  /** @type {(error: any, wasTaking: boolean) => false} */
  #handleError(error, wasTaking) {
    this.#pool.handleError(this.subscription, error);
    const isUnapplied = error?.status === 429 || UNAPPLIED_CODES.includes(error?.code);
    if (!isRetryable(error) || performance.now() >= this.giveUpAtMs) this.#lose(error);
    // The next exchange returns the grants of a response that was lost.
    else if (!isUnapplied && wasTaking && this.#timers.length === 0) this.#startTimers(performance.now());
    return false;
  }

  /** @type {(grant: Grant, generation: number) => HeldStream} */
  #hold(grant, generation) {
    const controller = new AbortController();
    this.#held.add(grant.path);
    this.served.set(grant.path, controller);
    const fields = { subscription: this.subscription, stream: grant.path };
    /** @type {HeldStream["warn"]} */
    const warn = (message, error) => this.#pool.options.onWarning(message, { ...fields, error });
    return { grant, generation, signal: controller.signal, warn };
  }

  /** @param {number} renewedMs The start of the lease. The slots must stop before another worker gets their streams. */
  #startTimers(renewedMs) {
    const nowMs = performance.now();
    const marginMs = this.#leaseMs / RETRIES_PER_LEASE;
    const heartbeatMs = Math.max(renewedMs + this.#leaseMs / HEARTBEATS_PER_LEASE, nowMs);
    const expiryMs = Math.max(renewedMs + this.#leaseMs - marginMs, nowMs);
    const expire = () => {
      if (performance.now() > expiryMs + marginMs) this.stalled = new Set(this.served.keys());
      this.#lose(new ClusterError("the worker's lease has expired", { status: 409, code: "FENCED" }));
    };
    this.#timers = [setTimeout(() => this.#schedule(), heartbeatMs - nowMs), setTimeout(expire, expiryMs - nowMs)];
  }

  #stopTimers() {
    for (const timer of this.#timers.splice(0)) clearTimeout(timer);
  }

  /** @param {unknown} error */
  #lose(error) {
    const { subscription } = this;
    if (this.#held.size > 0) this.#pool.options.onWarning("worker lost its lease", { subscription, error });
    this.#stopTimers();
    this.#held.clear();
    this.interrupt(error);
    this.#pool.review(this);
  }
}

/**
 * Return whether a cursor has made more progress than a grant, or explains its running attempt. Offsets sort
 * lexicographically (PROTOCOL 8).
 * @type {(ack: Ack, grant: Grant) => boolean}
 */
function supersedes({ offset, checkpoint }, grant) {
  if (offset !== grant.offset) return offset > grant.offset;
  if (checkpoint.processed !== grant.checkpoint.processed) return checkpoint.processed > grant.checkpoint.processed;
  if (checkpoint.failures !== grant.checkpoint.failures) return checkpoint.failures > grant.checkpoint.failures;
  return grant.checkpoint.running;
}
