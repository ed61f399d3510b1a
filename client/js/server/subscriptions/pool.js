// The engine of every worker: it gives each free slot to a subscription, and the server chooses the stream. A worker
// holds only the streams that its slots are serving. The Python SDK's `subscriptions.pool` has the same rules.
import { sleep } from "../../connection/abort.js";
import { StreamAttempts } from "./attempts.js";
import { Candidates } from "./candidates.js";
import { Claim } from "./claim.js";
import { isPermanent, isRetryable, REQUEST_TIMEOUT_MS } from "./requests.js";

/** The time after which a slot starts no further message of a subscription while other streams wait. */
const TURN_MS = 250;
/** The number of messages for which a turn may exceed `TURN_MS`, unless its handler has used that time. */
const MIN_TURN_MESSAGES = 16;
/** A turn is long once the worker has started this many further turns for each of its slots. */
const LONG_TURN_ROUNDS = 4;
/** The head start that a full worker gives to an idle one. */
const MAX_CLAIM_DELAY_MS = 100;
/** The bounds of the pause before a worker asks again for work that no event will announce. */
const MIN_RECHECK_MS = 500;
const MAX_RECHECK_MS = 2000;
const MIN_BACKOFF_MS = 50;

/**
 * The time for which one slot serves one subscription. It can span several short streams.
 * @typedef {{subscription: string, number: number, startMs: number, handlerMs: number, messageCount: number}} Turn
 */

/** The slots and the claims of one worker. */
export class Pool {
  #send;
  #isSingle;
  #stopping = new AbortController();
  #turns = /** @type {Set<Turn>} */ (new Set());
  #turnCount = 0;
  #claims = /** @type {Map<string, Claim>} */ (new Map());
  /** The unshared subscriptions that this worker holds while their other streams wait, oldest first. */
  #backlogs = new Set();
  /** The streams whose message runs alone, or waits to. */
  #isolated = /** @type {StreamAttempts[]} */ ([]);
  #failures = /** @type {unknown[]} */ ([]);
  #changed = Promise.withResolvers();
  #drainTimer = 0;
  /** @type {{backoffMs: number, warnAtMs: number} | undefined} */
  #outage;
  candidates = new Candidates(() => this.#notify());
  /** Aborted when no further attempt may start. */
  signal = this.#stopping.signal;
  /** The time after which no turn starts. */
  lastTurnAtMs = Infinity;

  /**
   * @param {import("../cluster.js").Cluster} cluster
   * @param {import("./options.js").ResolvedOptions} options
   * @param {import("./requests.js").Exchange} exchange
   * @param {boolean} isSingle Whether the pool fails if its only subscription refuses it.
   */
  constructor(cluster, options, exchange, isSingle) {
    this.cluster = cluster;
    this.options = options;
    this.#send = exchange;
    this.#isSingle = isSingle;
  }

  /** @param {unknown} reason The reason with which the attempts are interrupted if they outlast the drain. */
  stop(reason, drainTimeoutMs = 0) {
    this.#stopping.abort(reason);
    if (drainTimeoutMs > 0) this.#drainTimer = setTimeout(() => this.stop(reason), drainTimeoutMs);
    else for (const claim of this.#claims.values()) claim.interrupt(reason);
    this.#notify();
  }

  /** @param {unknown} error The error that `close` throws, unless the pool has stopped before. */
  fail(error) {
    if (this.signal.aborted) return;
    this.#failures.push(error);
    this.stop(error);
  }

  /** Wait until no slot is busy, and then until all streams are returned. */
  async close() {
    await this.#waitUntil(() => this.#turns.size === 0);
    this.#stopping.abort();
    clearTimeout(this.#drainTimer);
    for (const claim of this.#claims.values()) claim.giveUpAtMs = performance.now() + REQUEST_TIMEOUT_MS;
    await this.#waitUntil(() => ![...this.#claims.values()].some((claim) => claim.isActive));
    this.candidates.close();
    if (this.#failures.length > 0) throw this.#failures[0];
  }

  /** @param {() => boolean} condition */
  async #waitUntil(condition) {
    while (!condition()) await this.#changed.promise;
  }

  /** Fill the free slots, and wake the callers of `#waitUntil`. */
  #notify() {
    while (this.#isOpen && this.#turns.size < this.options.concurrency && performance.now() <= this.lastTurnAtMs) {
      const subscription = this.candidates.choose((id) => this.#mayGetTurn(id));
      if (subscription === undefined) break;
      this.#runSlot(subscription);
    }
    this.#changed.resolve(undefined);
    this.#changed = Promise.withResolvers();
  }

  get #isOpen() {
    return !this.signal.aborted && this.#isolated.length === 0;
  }

  /**
   * No other worker can serve an unshared subscription until all its slots here have left. So only the newest backlog
   * gets further turns. The exception is one that a long turn holds anyway.
   * @param {string} id
   */
  #mayGetTurn(id) {
    const claim = this.#claims.get(id);
    if (claim?.isLost || claim?.isStarting) return false;
    if (!this.#backlogs.has(id) || [...this.#backlogs].at(-1) === id) return true;
    const oldest = this.#turnCount - LONG_TURN_ROUNDS * this.options.concurrency;
    return [...this.#turns].some((turn) => turn.subscription === id && turn.number < oldest);
  }

  /** @param {Turn} turn */
  #mayContinue({ startMs, handlerMs, messageCount }) {
    const nowMs = performance.now();
    const isContended = this.candidates.foundAtMs.size > 0 || nowMs > this.lastTurnAtMs;
    const isUsedUp = handlerMs >= TURN_MS || (messageCount >= MIN_TURN_MESSAGES && nowMs >= startMs + TURN_MS);
    return this.#isOpen && !(isContended && isUsedUp);
  }

  /** @param {string} subscription */
  async #runSlot(subscription) {
    this.#turnCount++;
    const turn = { subscription, number: this.#turnCount, startMs: performance.now(), handlerMs: 0, messageCount: 0 };
    const foundAtMs = this.candidates.foundAtMs.get(subscription);
    this.candidates.recordTurn(subscription, turn.number);
    this.#turns.add(turn);
    await this.#runTurn(turn, foundAtMs).catch((error) => this.fail(error));
    this.#turns.delete(turn);
    this.#notify();
  }

  /** @type {(turn: Turn, foundAtMs: number) => Promise<void>} */
  async #runTurn(turn, foundAtMs) {
    const id = turn.subscription;
    if (!this.#claims.has(id)) {
      const servedCount = [...this.#claims.values()].reduce((count, claim) => count + claim.served.size, 0);
      const waitMs = foundAtMs + (MAX_CLAIM_DELAY_MS * servedCount) / this.options.concurrency - performance.now();
      if (waitMs > 0) await sleep(waitMs);
    }
    if (!this.#mayContinue(turn)) return this.candidates.add(id);
    while (this.#mayContinue(turn)) {
      const claim = this.#claims.getOrInsertComputed(id, () => new Claim(this, id));
      const held = claim.isLost ? undefined : await claim.take();
      if (!held) return;
      const stream = new StreamAttempts(this, claim, held);
      try {
        if (stream.mustRunAlone) await this.#serveAlone(stream, turn);
        while (stream.hasWork && this.#mayContinue(turn)) await this.#attempt(stream, turn);
      } finally {
        stream.close();
      }
      if (held.signal.aborted) this.candidates.add(id);
    }
  }

  /** @type {(stream: StreamAttempts, turn: Turn) => Promise<void>} */
  async #attempt(stream, turn) {
    turn.messageCount++;
    if (!(await stream.start()) || this.signal.aborted) return;
    const startMs = performance.now();
    await stream.finish();
    turn.handlerMs += performance.now() - startMs;
  }

  /**
   * Make one attempt while the server has no other running, so that a crash proves the message's fault.
   * @type {(stream: StreamAttempts, turn: Turn) => Promise<void>}
   */
  async #serveAlone(stream, turn) {
    const isSettled = () => [...this.#claims.values()].every((claim) => claim.isSettled);
    const isAlone = () => isSettled() && this.#isolated[0] === stream && this.#turns.size === this.#isolated.length;
    const isCancelled = () => this.signal.aborted || !stream.hasWork;
    this.#isolated.push(stream);
    try {
      this.#notify();
      await this.#waitUntil(() => isAlone() || isCancelled());
      if (isCancelled()) return;
      await this.#attempt(stream, turn);
      if (!this.signal.aborted) await stream.store();
    } finally {
      this.#isolated.splice(this.#isolated.indexOf(stream), 1);
      this.#notify();
    }
  }

  /** @param {Claim} claim A claim whose state has changed. */
  review(claim) {
    const id = claim.subscription;
    if (claim.isUnused && this.#claims.get(id) === claim) this.#claims.delete(id);
    if (!claim.isActive) this.#backlogs.delete(id);
    this.#notify();
  }

  /**
   * Send an exchange, and note what it says about the subscription's work.
   * @type {import("./requests.js").Exchange}
   */
  async exchange(id, request, timeoutMs) {
    const { candidates } = this;
    candidates.beginRequest(id);
    const result = await this.#send(id, request, timeoutMs);
    this.#outage = undefined;
    const isExclusive = !result.shared && request.keep.length + result.grants.length > 0;
    if (isExclusive && result.has_more) this.#backlogs.add(id);
    else this.#backlogs.delete(id);
    if (result.has_interrupted) candidates.urgent.add(id);
    else candidates.urgent.delete(id);
    if (result.has_more) {
      candidates.add(id, { isConfirmed: true });
    } else if (result.warning) {
      this.options.onWarning("cannot take all work (retrying)", { subscription: id, error: new Error(result.warning) });
      candidates.remove(id, MAX_RECHECK_MS);
    } else if (isExclusive) {
      // No event announces work to the holder of an exclusive lease.
      candidates.remove(id, request.acks.length + result.grants.length > 0 ? MIN_RECHECK_MS : MAX_RECHECK_MS);
    } else {
      candidates.remove(id);
    }
    return result;
  }

  /** @type {(subscription: string, error: any) => void} */
  handleError(subscription, error) {
    if (isRetryable(error)) return this.#backOff(subscription, error);
    if (!isPermanent(error)) return this.fail(error); // The error is not the cluster's, so it is a bug.
    if (error.code === "FENCED") return this.candidates.add(subscription);
    this.candidates.remove(subscription); // A wake event follows if a holder leaves work behind, or a suspension ends.
    if (error.code === "ALREADY_CLAIMED") return;
    if (error.code === "SUBSCRIPTION_SUSPENDED") {
      this.options.onWarning("subscription is suspended", { subscription, error });
    } else if (this.#isSingle || error.status === 401) {
      this.fail(error);
    } else if (error.code !== "SUBSCRIPTION_NOT_FOUND") {
      // Any user of the wake stream can announce a subscription that is not meant for this worker.
      this.options.onWarning("cannot claim subscription; skipping it", { subscription, error });
    }
  }

  /** @type {(subscription: string, error: any) => void} */
  #backOff(subscription, error) {
    const nowMs = performance.now();
    const silentMs = error.code === "upgrade_incomplete" ? 0 : REQUEST_TIMEOUT_MS; // An election needs no warning.
    this.#outage ??= { backoffMs: MIN_BACKOFF_MS, warnAtMs: nowMs + silentMs };
    if (nowMs >= this.#outage.warnAtMs) {
      this.#outage.warnAtMs = nowMs + REQUEST_TIMEOUT_MS;
      this.options.onWarning("worker request failed (retrying)", { subscription, error });
    }
    const retryAfterMs = 1000 * Number(error.headers.get("retry-after")) || 0;
    this.candidates.remove(subscription, Math.max(retryAfterMs, this.#outage.backoffMs * (0.5 + Math.random() / 2)));
    this.#outage.backoffMs = Math.min(2 * this.#outage.backoffMs, MAX_RECHECK_MS);
  }
}
