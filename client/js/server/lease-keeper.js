// The heartbeats of a writer lease.
import { sleep } from "../connection/abort.js";

/** The lease of an answer. It outlasts a pause of the backend, which is more common than a crash. */
export const DEFAULT_LEASE_SECONDS = 30;
/** A heartbeat also finds out that a silent answer was stopped, so the interval does not grow with the lease. */
const HEARTBEAT_INTERVAL_MS = 1000;
/** A heartbeat that hangs is repeated in time, on another connection. */
const HEARTBEAT_TIMEOUT_MS = 1500;
/** How long the holder of a lease waits for an unavailable cluster. */
export const WRITE_TIMEOUT_MS = 3_600_000;

/** The keeper of one writer lease. It sends heartbeats only during its calls, so an abandoned lease expires. */
export class LeaseKeeper {
  #cluster;
  #path;
  #renewedAtMs = performance.now();

  /**
   * Create the keeper before acquiring the lease, because the time until the first heartbeat starts now.
   * @param {import("./cluster.js").Cluster} cluster
   * @param {string} path
   * @param {Record<string, string>} [producer] The headers that select a producer lease instead of the stream lease.
   */
  constructor(cluster, path, producer) {
    this.#cluster = cluster;
    this.#path = path;
    this.renewalHeaders = { ...producer, "Stream-Lease": "renew" };
  }

  /**
   * Postpone the next heartbeat, because a request has renewed the lease.
   * @param {number} sentAtMs The value of `performance.now()` before the request's first attempt.
   */
  recordRenewal(sentAtMs) {
    this.#renewedAtMs = Math.max(this.#renewedAtMs, sentAtMs);
  }

  /**
   * Send heartbeats until one fails or the signal is aborted, and then throw the reason.
   * @param {AbortSignal} signal
   */
  async sendHeartbeats(signal) {
    for (;;) {
      const nowMs = performance.now();
      const delayMs = this.#renewedAtMs + HEARTBEAT_INTERVAL_MS - nowMs;
      if (delayMs > 0) {
        await sleep(delayMs, signal);
        continue;
      }
      await this.#cluster.send("PATCH", this.#path, {
        headers: this.renewalHeaders,
        signal,
        timeoutMs: WRITE_TIMEOUT_MS,
        attemptTimeoutMs: HEARTBEAT_TIMEOUT_MS,
      });
      this.recordRenewal(nowMs);
    }
  }

  /**
   * Send heartbeats while `work` runs, and return its result. The work may include the acquisition of the lease.
   * @template T
   * @param {() => Promise<T>} work
   */
  async renewDuring(work) {
    const ended = new AbortController();
    this.#renewUntilAborted(ended.signal).catch(() => {});
    try {
      return await work();
    } finally {
      ended.abort();
    }
  }

  /** @param {AbortSignal} signal */
  async #renewUntilAborted(signal) {
    for (;;) {
      // The lease may not exist yet. If it has ended instead, the holder's next write gets the same rejection.
      await this.sendHeartbeats(signal).catch(() => {});
      await sleep(HEARTBEAT_INTERVAL_MS, signal);
    }
  }
}
