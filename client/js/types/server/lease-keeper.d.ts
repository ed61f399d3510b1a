/** The lease of an answer. It outlasts a pause of the backend, which is more common than a crash. */
export declare const DEFAULT_LEASE_SECONDS = 30;
/** How long the holder of a lease waits for an unavailable cluster. */
export declare const WRITE_TIMEOUT_MS = 3600000;
/** The keeper of one writer lease. It sends heartbeats only during its calls, so an abandoned lease expires. */
export declare class LeaseKeeper {
    #private;
    renewalHeaders: {
        "Stream-Lease": string;
    };
    /**
     * Create the keeper before acquiring the lease, because the time until the first heartbeat starts now.
     * @param {import("./cluster.js").Cluster} cluster
     * @param {string} path
     * @param {Record<string, string>} [producer] The headers that select a producer lease instead of the stream lease.
     */
    constructor(cluster: import("./cluster.js").Cluster, path: string, producer?: Record<string, string>);
    /**
     * Postpone the next heartbeat, because a request has renewed the lease.
     * @param {number} sentAtMs The value of `performance.now()` before the request's first attempt.
     */
    recordRenewal(sentAtMs: number): void;
    /**
     * Send heartbeats until one fails or the signal is aborted, and then throw the reason.
     * @param {AbortSignal} signal
     */
    sendHeartbeats(signal: AbortSignal): Promise<void>;
    /**
     * Send heartbeats while `work` runs, and return its result. The work may include the acquisition of the lease.
     * @template T
     * @param {() => Promise<T>} work
     */
    renewDuring<T>(work: () => Promise<T>): Promise<T>;
}
