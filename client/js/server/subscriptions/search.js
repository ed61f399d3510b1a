// The search for subscriptions that have work, through their wake stream.
import { sleep } from "../../connection/abort.js";
import { ClusterError } from "../cluster.js";
import { encodePath } from "../paths.js";
import { BRIEF, isPermanent, PAUSE_MS, parseJson, REQUEST_OPTIONS, subscriptionUrl } from "./requests.js";

/** The search starts again after this time without a response. It exceeds the default long-poll timeout. */
const LONG_POLL_OPTIONS = { timeoutMs: 0, attemptTimeoutMs: 35_000 };
const OWNER_LOOKUP_OPTIONS = { timeoutMs: 0, attemptTimeoutMs: 2000 };
/** The pause after a lookup of owners, as a multiple of its duration. It bounds the share of time that lookups take. */
const OWNER_LOOKUP_PAUSE_FACTOR = 4;

/** @typedef {{subscription?: string, wakeStream?: string}} Source One subscription, or all those of a wake stream. */

/** The source of a pool's candidates. */
export class WakeSearch {
  #pool;
  #subscription;
  #wakeStream;
  #isPolling = false;
  #lookUpAtMs = 0;

  /**
   * @param {import("./pool.js").Pool} pool
   * @param {Source} source
   */
  constructor(pool, { subscription = "", wakeStream = "" }) {
    this.#pool = pool;
    this.#subscription = subscription;
    this.#wakeStream = wakeStream;
    encodePath(subscription || wakeStream); // The search would retry an invalid name forever.
  }

  /** Add candidates until the pool stops. */
  async run() {
    const { signal } = this.#pool;
    while (!signal.aborted) {
      try {
        this.#wakeStream ||= await this.#readSubscription();
        // Read the tail first, so that no event between the listing and the wait is missed.
        const tail = await this.#readTail();
        await this.#addExisting();
        if (tail) await this.#follow(tail);
      } catch (error) {
        if (isPermanent(error)) this.#pool.fail(error);
        else this.#warn("worker request failed (retrying)", error);
      }
      await sleep(PAUSE_MS, signal).catch(() => {});
    }
  }

  /** Return the wake stream of the only subscription. */
  async #readSubscription() {
    const url = subscriptionUrl(this.#pool.cluster, this.#subscription);
    const info = parseJson((await this.#get(url, { query: BRIEF })).body);
    if (!info.wake_stream) {
      const message = `cannot claim work from "${info.id}": it is a webhook subscription; use WebhookReceiver`;
      throw new ClusterError(message, { status: 400, code: "INVALID_REQUEST" });
    }
    this.#subscription = info.id; // Events and dead letters have the full ID, which a tenant may abbreviate.
    return info.wake_stream;
  }

  /** Read the tail of the wake stream. Return undefined if it is unavailable, because other shards may have work. */
  async #readTail() {
    const tail = await this.#get(this.#wakeStream, { query: { offset: "now" }, timeoutMs: 0 }).catch((error) => {
      if (isPermanent(error)) throw error;
      if (!this.#isPolling) this.#warn("wake stream is unavailable; polling for work", error);
    });
    this.#isPolling = !tail;
    return tail;
  }

  /** Find work without a wake event. The event may have gone to a worker that crashed. */
  async #addExisting() {
    if (this.#subscription) return this.#pool.candidates.add(this.#subscription);
    try {
      for (const { id, wake_stream, pending } of await this.#list(REQUEST_OPTIONS)) {
        if (pending && wake_stream === this.#wakeStream) this.#pool.candidates.add(id);
      }
    } catch (error) {
      if (isPermanent(error)) throw error;
      // A listing needs every shard. The events announce the work of the others, and the server repeats them.
      this.#warn("cannot list subscriptions; waiting for wake events", error);
    }
  }

  /** @param {import("../exchange.js").Reply} page The last read of the wake stream. */
  async #follow(page) {
    while (!page.headers["stream-closed"]) {
      const query = { offset: page.headers["stream-next-offset"], live: "long-poll" };
      page = await this.#get(this.#wakeStream, { ...LONG_POLL_OPTIONS, query }).catch(() => {});
      if (!page) return; // The events may have expired. If the failure persists, the next requests report it.
      if (page.status !== 204) await this.#addAnnounced(parseJson(page.body));
      else if (this.#subscription) await this.#addExisting(); // No event announces a suspension or a deletion.
    }
    throw new ClusterError(`the wake stream "${this.#wakeStream}" is closed`, { status: 409, code: "stream_closed" });
  }

  /** @param {any[]} events Any user of the wake stream can append one. */
  async #addAnnounced(events) {
    const { candidates } = this.#pool;
    const isServed = this.#subscription ? (/** @type {unknown} */ id) => id === this.#subscription : isValidId;
    const ids = events.map((event) => event?.subscription_id).filter(isServed);
    for (const id of new Set(ids)) candidates.add(id);
    const startMs = performance.now();
    if (this.#subscription || startMs < this.#lookUpAtMs || ids.every((id) => candidates.owners.has(id))) return;
    await this.#list(OWNER_LOOKUP_OPTIONS).catch(() => {}); // The work continues.
    this.#lookUpAtMs = performance.now() + OWNER_LOOKUP_PAUSE_FACTOR * (performance.now() - startMs);
  }

  /** @param {import("../cluster.js").RequestOptions} options */
  async #list(options) {
    const { subscriptions } = parseJson((await this.#get("__ds/subscriptions", { ...options, query: BRIEF })).body);
    this.#pool.candidates.updateOwners(subscriptions);
    return subscriptions;
  }

  /** @type {(target: string | URL, options: import("../cluster.js").RequestOptions) => Promise<any>} */
  #get(target, options) {
    return this.#pool.cluster.send("GET", target, { ...options, signal: this.#pool.signal });
  }

  /** @type {(message: string, error: unknown) => void} */
  #warn(message, error) {
    if (!this.#pool.signal.aborted) this.#pool.options.onWarning(message, { subscription: this.#subscription, error });
  }
}

/** @param {any} id */
function isValidId(id) {
  try {
    encodePath(id);
    return true;
  } catch {
    return false;
  }
}
