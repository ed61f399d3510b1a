// The loop of a worker, which serves several claims at once, each in a task of its own.
import { sleep } from "../../connection/abort.js";
import { Candidates } from "./candidates.js";
import { Claim } from "./claim.js";
import { resolveOptions } from "./options.js";
import { isPermanent, PAUSE_MS, REQUEST_TIMEOUT_MS, subscriptionUrl } from "./requests.js";
import { SlotAllocator } from "./slots.js";

/** The head start that a full worker gives to an idle one. All workers race for each new candidate. */
const MAX_CLAIM_DELAY_MS = 100;
/** The rejections after which a wake event follows, when there is work or the other lease ends. */
const NO_WORK_CODES = ["NO_PENDING_WORK", "ALREADY_CLAIMED"];

/**
 * @typedef {object} ClaimState What a claim leaves to the worker's next claim of the same subscription.
 * @property {string} idempotencyKey It regains a lease whose response the worker has missed.
 * @property {import("./claim.js").Worker["unsent"]} unsent
 */

/** One call of `runWorker` or `runWorkerPool`. */
export class ClaimPool {
  #cluster;
  #handler;
  #options;
  #name;
  #signal;
  #candidates;
  #slots;
  #stopping = new AbortController();
  /**
   * The task of each subscription that is being claimed, served or released. Each has a controller of its own, because
   * Node.js warns about a signal with many listeners.
   * @type {Map<string, {controller: AbortController, ended: Promise<void>}>}
   */
  #tasks = new Map();
  /** @type {Map<string, ClaimState>} */
  #states = new Map();
  /** @type {unknown[]} */
  #failures = [];

  /**
   * @param {import("../cluster.js").Cluster} cluster
   * @param {import("./candidates.js").Source} source
   * @param {import("./options.js").Handler} handler
   * @param {import("./worker.js").WorkerOptions} options
   */
  constructor(cluster, source, handler, options) {
    this.#cluster = cluster;
    this.#handler = handler;
    this.#options = resolveOptions(handler, options);
    this.#name = options.name ?? `worker-${crypto.randomUUID().slice(0, 8)}`;
    this.#signal = options.signal;
    this.#candidates = new Candidates(cluster, source, this.#options.onWarning);
    const unclaimed = { list: this.#listUnclaimed.bind(this), startClaim: this.#startTask.bind(this) };
    this.#slots = new SlotAllocator(this.#options.concurrency, this.#candidates.rotation, unclaimed);
  }

  /** Serve claims until the signal is aborted or a request fails permanently, and then release them. */
  async run() {
    const stop = () => this.#stop(this.#signal?.reason);
    if (this.#signal?.aborted) return;
    this.#signal?.addEventListener("abort", stop);
    await this.#candidates.search(() => this.#slots.allocate(), this.#stopping.signal).catch(this.#fail.bind(this));
    await Promise.all(Array.from(this.#tasks.values(), (task) => task.ended));
    this.#signal?.removeEventListener("abort", stop);
    if (this.#failures.length > 0) throw this.#failures[0];
  }

  /** @param {unknown} reason */
  #stop(reason) {
    this.#stopping.abort(reason);
    for (const task of this.#tasks.values()) task.controller.abort(reason);
  }

  /** @param {unknown} error */
  #fail(error) {
    if (!this.#stopping.signal.aborted) this.#failures.push(error);
    this.#stop(error);
  }

  #listUnclaimed() {
    if (this.#stopping.signal.aborted) return [];
    return [...this.#candidates.foundAtMs.keys()].filter((id) => !this.#tasks.has(id));
  }

  /** @param {string} id */
  #startTask(id) {
    const controller = new AbortController();
    const ended = this.#serve(id, controller.signal)
      .catch(this.#fail.bind(this))
      .finally(() => {
        this.#tasks.delete(id);
        this.#slots.cancelReservation(id);
      });
    this.#tasks.set(id, { controller, ended });
  }

  /**
   * Claim a candidate and serve it. It becomes a candidate again if it may have more work.
   * @param {string} id
   * @param {AbortSignal} signal
   */
  async #serve(id, signal) {
    await this.#yieldToIdleWorkers(id, signal);
    this.#candidates.foundAtMs.delete(id); // An event that arrives from now on may concern a later wake.
    const state = this.#states.get(id) ?? { idempotencyKey: crypto.randomUUID(), unsent: new Map() };
    this.#states.set(id, state);
    let mayHaveWork = true;
    try {
      mayHaveWork = await this.#claimAndRun(id, state, signal);
    } catch (error) {
      if (signal.aborted || isPermanent(error)) throw error;
      this.#warn("worker request failed (retrying)", id, error);
      this.#slots.cancelReservation(id);
      await sleep(PAUSE_MS, signal);
    }
    if (mayHaveWork) this.#candidates.add(id);
    else if (state.unsent.size === 0) this.#states.delete(id);
  }

  /**
   * @param {string} id
   * @param {AbortSignal} signal
   */
  async #yieldToIdleWorkers(id, signal) {
    const delayMs = (MAX_CLAIM_DELAY_MS * (this.#slots.usedCount - 1)) / this.#options.concurrency;
    const waitMs = Number(this.#candidates.foundAtMs.get(id)) + delayMs - performance.now();
    if (waitMs > 0) await sleep(waitMs, signal);
  }

  /**
   * Return whether the subscription may have more work.
   * @param {string} id
   * @param {ClaimState} state
   * @param {AbortSignal} signal
   */
  async #claimAndRun(id, { idempotencyKey, unsent }, signal) {
    const repeatClaim = () => this.#claim(id, idempotencyKey);
    const grant = await repeatClaim().catch((error) => this.#skipUnclaimable(id, error));
    if (!grant) return false;
    const worker = { cluster: this.#cluster, subscription: id, handler: this.#handler, options: this.#options, unsent };
    try {
      return await new Claim(worker, grant).run(this.#slots, { repeatClaim, signal });
    } catch (error) {
      this.#warn("worker lost its lease", id, error);
      return true;
    }
  }

  /**
   * @param {string} id
   * @param {string} idempotencyKey
   * @returns {Promise<import("./claim.js").Grant>}
   */
  async #claim(id, idempotencyKey) {
    const url = subscriptionUrl(this.#cluster, id, "/claim");
    const body = JSON.stringify({ worker: this.#name, idempotency_key: idempotencyKey });
    const reply = await this.#cluster.send("POST", url, { body, timeoutMs: REQUEST_TIMEOUT_MS });
    return JSON.parse(new TextDecoder().decode(reply.body));
  }

  /**
   * Throw the error of a claim, unless it means that the subscription has no work for this worker.
   * @param {string} id
   * @param {unknown} error
   */
  #skipUnclaimable(id, error) {
    if (!isPermanent(error)) throw error;
    if (NO_WORK_CODES.includes(error.code)) return;
    // A wake event follows when the subscription is resumed.
    if (error.code === "SUBSCRIPTION_SUSPENDED") return this.#warn("subscription is suspended", id, error);
    if (this.#candidates.onlySubscription !== undefined || error.status === 401) throw error;
    // Any user of the wake stream can announce a subscription that is not meant for this worker.
    if (error.code !== "SUBSCRIPTION_NOT_FOUND") this.#warn("cannot claim subscription; skipping it", id, error);
  }

  /**
   * @param {string} message
   * @param {string} subscription
   * @param {unknown} error
   */
  #warn(message, subscription, error) {
    this.#options.onWarning(message, { subscription, error });
  }
}
