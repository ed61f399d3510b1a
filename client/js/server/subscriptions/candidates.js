// The search for subscriptions that have work, through a wake stream and by polling.
import { sleep } from "../../connection/abort.js";
import { ClusterError } from "../cluster.js";
import { encodePath } from "../paths.js";
import { OwnerRotation } from "./owner-rotation.js";
import { BRIEF, isPermanent, listSubscriptions, PAUSE_MS, REQUEST_TIMEOUT_MS, subscriptionUrl } from "./requests.js";

/** A worker polls after this time without a response from the wake stream. It exceeds the default long-poll timeout. */
const POLL_INTERVAL_MS = 35_000;
const OWNER_LOOKUP_TIMEOUT_MS = 2000;
/** The pause after a lookup of owners, as a multiple of its duration. It bounds the share of time that lookups take. */
const OWNER_LOOKUP_PAUSE_FACTOR = 4;
/** The statuses of a server that cannot list subscriptions. It repeats its wake events instead. */
const NO_LISTING_STATUSES = [400, 404, 405];

/** @typedef {{subscription: string} | {wakeStream: string}} Source One subscription, or all those of a wake stream. */

/** The subscriptions that a worker should try to claim. */
export class Candidates {
  #cluster;
  #onWarning;
  /** @type {string | undefined} */
  #wakeStream;
  #isPolling = false;
  #lookUpAtMs = 0;
  /**
   * The only subscription to serve, or undefined to serve every subscription of the wake stream.
   * @type {string | undefined}
   */
  onlySubscription;
  /**
   * The time of each candidate's discovery, in that order.
   * @type {Map<string, number>}
   */
  foundAtMs = new Map();
  rotation = new OwnerRotation();

  /**
   * @param {import("../cluster.js").Cluster} cluster
   * @param {Source} source
   * @param {Required<import("./options.js").WorkOptions>["onWarning"]} onWarning
   * @throws {TypeError} The ID or the path is invalid.
   */
  constructor(cluster, source, onWarning) {
    this.#cluster = cluster;
    this.#onWarning = onWarning;
    if ("subscription" in source) this.onlySubscription = source.subscription;
    else this.#wakeStream = source.wakeStream;
    encodePath(this.onlySubscription ?? this.#wakeStream ?? ""); // The search would retry an invalid name forever.
  }

  /**
   * Add a subscription, unless it is a candidate already.
   * @param {string} id
   */
  add(id) {
    if (!this.foundAtMs.has(id)) this.foundAtMs.set(id, performance.now());
  }

  /**
   * Add candidates until the signal is aborted.
   * @param {() => void} onFound Called when there may be new candidates.
   * @param {AbortSignal} signal
   * @throws {ClusterError} The cluster has rejected a request permanently.
   */
  async search(onFound, signal) {
    while (!signal.aborted) {
      try {
        this.#wakeStream ??= await this.#readSubscription(signal);
        // Read the tail first, so that no event between the poll and the wait is missed.
        const tail = await this.#readTail(this.#wakeStream, signal);
        await this.#poll(signal);
        onFound();
        if (tail) await this.#followEvents(this.#wakeStream, tail, onFound, signal);
      } catch (error) {
        if (signal.aborted) return;
        if (isPermanent(error)) throw error;
        this.#warn("worker request failed (retrying)", error);
      }
      await sleep(PAUSE_MS, signal).catch(() => {});
    }
  }

  /**
   * Return the wake stream of the only subscription.
   * @param {AbortSignal} signal
   * @returns {Promise<string>}
   */
  async #readSubscription(signal) {
    const url = subscriptionUrl(this.#cluster, String(this.onlySubscription));
    const info = await (await this.#cluster.request("GET", url, { query: BRIEF, signal })).json();
    if (!info.wake_stream) {
      const message = `cannot claim work from "${info.id}": it is a webhook subscription; use WebhookReceiver`;
      throw new ClusterError(message, { status: 400, code: "INVALID_REQUEST" });
    }
    this.onlySubscription = info.id; // Events and dead letters have the full ID, which a tenant may abbreviate.
    return info.wake_stream;
  }

  /**
   * Read the tail of the wake stream. Return undefined if it is unavailable, because the other shards may have work.
   * @param {string} path
   * @param {AbortSignal} signal
   */
  async #readTail(path, signal) {
    try {
      const tail = await this.#cluster.send("GET", path, { query: { offset: "now" }, signal, timeoutMs: 0 });
      this.#isPolling = false;
      return tail;
    } catch (error) {
      if (!(error instanceof ClusterError && error.isTemporary)) throw error;
      if (!this.#isPolling) this.#warn("wake stream is unavailable; polling for work", error);
      this.#isPolling = true;
      return undefined;
    }
  }

  /**
   * Find work without a wake event. The event may have gone to a worker that crashed.
   * @param {AbortSignal} signal
   */
  async #poll(signal) {
    if (this.onlySubscription !== undefined) return this.add(this.onlySubscription);
    try {
      const listing = await listSubscriptions(this.#cluster, { signal, timeoutMs: REQUEST_TIMEOUT_MS });
      this.rotation.update(listing);
      for (const { id, wake_stream, pending } of listing) {
        if (pending && wake_stream === this.#wakeStream) this.add(id);
      }
    } catch (error) {
      if (!(error instanceof ClusterError)) throw error;
      // A listing needs every shard. The events announce the work of the others, and the server repeats them.
      if (error.isTemporary) this.#warn("cannot list subscriptions; waiting for wake events", error);
      else if (!NO_LISTING_STATUSES.includes(error.status)) throw error;
    }
  }

  /**
   * Add the subscriptions that the wake stream announces, until a read fails.
   * @param {string} path
   * @param {import("../exchange.js").Reply} page The last read of the wake stream.
   * @param {() => void} onFound
   * @param {AbortSignal} signal
   */
  async #followEvents(path, page, onFound, signal) {
    while (!page.headers["stream-closed"]) {
      const query = { offset: page.headers["stream-next-offset"], live: "long-poll" };
      const options = { query, signal, timeoutMs: 0, attemptTimeoutMs: POLL_INTERVAL_MS };
      try {
        page = await this.#cluster.send("GET", path, options);
      } catch {
        return; // The events may have expired. If the failure persists, the next requests report it.
      }
      if (page.status !== 204) await this.#addAnnounced(JSON.parse(new TextDecoder().decode(page.body)), signal);
      // With many subscriptions, waiting for the server to repeat its events is cheaper than listing them.
      else if (this.onlySubscription !== undefined) this.add(this.onlySubscription);
      onFound();
    }
    throw new ClusterError(`the wake stream "${path}" is closed`, { status: 409, code: "stream_closed" });
  }

  /**
   * @param {any[]} events
   * @param {AbortSignal} signal
   */
  async #addAnnounced(events, signal) {
    const ids = events.map((event) => event?.subscription_id).filter(isValidId);
    if (this.onlySubscription !== undefined) {
      if (ids.includes(this.onlySubscription)) this.add(this.onlySubscription);
      return;
    }
    for (const id of ids) this.add(id);
    if (!ids.every((id) => this.rotation.knows(id))) await this.#lookUpOwners(signal);
  }

  /**
   * List the subscriptions, unless the previous lookup is too recent. After a failure, the work continues.
   * @param {AbortSignal} signal
   */
  async #lookUpOwners(signal) {
    const startMs = performance.now();
    if (startMs < this.#lookUpAtMs) return;
    const options = { signal, timeoutMs: 0, attemptTimeoutMs: OWNER_LOOKUP_TIMEOUT_MS };
    const listing = await listSubscriptions(this.#cluster, options).catch(() => undefined);
    if (listing) this.rotation.update(listing);
    this.#lookUpAtMs = performance.now() + OWNER_LOOKUP_PAUSE_FACTOR * (performance.now() - startMs);
  }

  /**
   * @param {string} message
   * @param {unknown} error
   */
  #warn(message, error) {
    this.#onWarning(message, { subscription: this.onlySubscription ?? "", error });
  }
}

/**
 * Return whether a URL can hold the ID of an event. Any user of the wake stream can append one.
 * @param {any} id
 */
function isValidId(id) {
  try {
    encodePath(id);
    return true;
  } catch {
    return false;
  }
}
