// A claim in progress: its lease, its heartbeats and its acknowledgements.
import { sleep } from "../../connection/abort.js";
import { ClusterError } from "../cluster.js";
import { PAUSE_MS, REQUEST_TIMEOUT_MS, subscriptionUrl } from "./requests.js";
import { TurnRunner } from "./turns.js";

/** @import { Handler, WorkOptions } from "./options.js" */

const HEARTBEATS_PER_LEASE = 3;
const LEASE_LOST_CODES = ["FENCED", "TOKEN_INVALID", "SUBSCRIPTION_NOT_FOUND"];

/**
 * @typedef {object} Grant The response to a claim.
 * @property {string} wake_id
 * @property {number} generation
 * @property {string} token
 * @property {number} lease_ttl_ms
 * @property {import("./attempts.js").PendingStream[]} streams
 */

/**
 * @typedef {object} Worker The state that a worker's successive claims of one subscription share.
 * @property {import("../cluster.js").Cluster} cluster
 * @property {string} subscription
 * @property {Handler} handler
 * @property {Required<WorkOptions>} options
 * @property {Map<string, import("./attempts.js").Cursor>} unsent By path, the cursors that are not stored yet. They
 *   outlive a lease, so that an outage neither repeats a processed message nor looks like a crash.
 */

/** The holder of one lease. It sends heartbeats while its streams take turns. */
export class Claim {
  #grant;
  /** Aborted when the lease has ended, or another worker may hold it. */
  #lease = new AbortController();
  /** Aborted with the lease, and also when the worker stops. */
  #work = new AbortController();
  #isStalled = false;
  #hasStoredCursor = false;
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

  /** Whether the lease has ended, or another worker may hold it. */
  get isLost() {
    return this.#lease.signal.aborted;
  }

  /** Whether the lease was lost because a handler had blocked the event loop. */
  get wasLostByStall() {
    return this.#isStalled && this.isLost;
  }

  /**
   * Process the pending work for as long as it gets slots, and end the lease.
   * @param {import("./slots.js").SlotAllocator} slots
   * @param {object} [options]
   * @param {() => Promise<Grant>} [options.repeatClaim] Returns the same lease with the work that is pending now.
   *   Without it, the claim ends after half a second, and leaves the remaining work to the next one.
   * @param {AbortSignal} [options.signal] Aborts the handler calls, without counting their attempts.
   * @returns {Promise<boolean>} Whether work is still pending.
   * @throws {ClusterError} The lease was lost, or could not be ended.
   */
  async run(slots, { repeatClaim, signal } = {}) {
    const stop = () => this.#abortWork(signal?.reason);
    if (signal?.aborted) stop();
    signal?.addEventListener("abort", stop);
    const heartbeats = this.#sendHeartbeats();
    try {
      const runner = new TurnRunner(this, this.#grant.streams, slots);
      await runner.run(repeatClaim && (() => this.#refresh(repeatClaim)));
      const gotNoSlot = !runner.hasStarted && runner.nextStream !== undefined;
      // The next claim would start at once and fail in the same way, for example for lack of quota.
      if (!this.#hasStoredCursor && !gotNoSlot) await sleep(PAUSE_MS, this.signal).catch(() => {});
      const reply = await this.#ack({ done: true, idempotency_key: crypto.randomUUID() });
      return JSON.parse(new TextDecoder().decode(reply.body)).next_wake;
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

  /**
   * Return the streams that are pending now, or undefined if they are unknown.
   * @param {() => Promise<Grant>} repeatClaim
   */
  async #refresh(repeatClaim) {
    // After a failure, the work at hand continues. The heartbeats detect a lost lease.
    const grant = await repeatClaim().catch(() => undefined);
    if (!grant) return undefined;
    if (grant.wake_id !== this.#grant.wake_id) {
      this.#loseLease(new ClusterError("the worker's lease has expired", { status: 409, code: "FENCED" }));
      return undefined;
    }
    this.#grant = grant; // Its token expires later.
    return grant.streams;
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
      const expiryMs = renewedMs + leaseMs;
      // The handlers must stop when the lease expires. After a stall, only the server knows whether it has.
      const attemptTimeoutMs = sentMs < expiryMs ? Math.min(intervalMs, expiryMs - sentMs) : intervalMs;
      try {
        await this.#ack({}, { signal, timeoutMs: 0, attemptTimeoutMs });
        renewedMs = sentMs;
        waitMs = intervalMs;
      } catch (error) {
        waitMs = intervalMs / 10; // The next attempt may reach another node.
        if (performance.now() + waitMs >= expiryMs) this.#loseLease(error);
      }
    }
  }

  /**
   * @param {object} fields
   * @param {import("../cluster.js").RequestOptions} options
   */
  async #ack(fields, options = this.requestOptions) {
    this.#lease.signal.throwIfAborted();
    const { wake_id, generation, token } = this.#grant;
    const url = subscriptionUrl(this.cluster, this.subscription, "/ack");
    const body = JSON.stringify({ wake_id, generation, ...fields });
    try {
      return await this.cluster.send("POST", url, { ...options, headers: { Authorization: `Bearer ${token}` }, body });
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
