/** How long a worker retries a request. The stream then frees its slot, and a later claim hands it out again. */
export declare const REQUEST_TIMEOUT_MS = 5000;
/** The pause after a failure, or after a claim that has achieved nothing. */
export declare const PAUSE_MS = 1000;
export type WorkOptions = {
    /**
     * The number of failed attempts, by all workers together, after which a message is
     * dead-lettered. The default is 5.
     */
    maxAttempts?: number;
    /**
     * The backoff after the first failure. It doubles with each failure, up to ten minutes.
     * The default is one second.
     */
    delayMs?: number;
    /**
     * The time after which an attempt fails. The default is ten minutes. The worker then
     * aborts `work.signal` and continues, even if the handler ignores the signal.
     */
    timeoutMs?: number;
    /**
     * The number of streams to process at once. The default is 10.
     */
    concurrency?: number;
    /**
     * Receives the failures that the worker handles itself. The default is `console.warn`.
     */
    onWarning?: (message: string, fields: {
        subscription: string;
        stream?: string;
        error?: unknown;
    }) => void;
};
export type Handler = (work: import("./attempts.js").WorkItem) => unknown;
export type Grant = {
    wake_id: string;
    generation: number;
    token: string;
    lease_ttl_ms: number;
    streams: import("./attempts.js").PendingStream[];
};
export type Worker = {
    cluster: import("./cluster.js").Cluster;
    subscription: string;
    handler: Handler;
    options: Required<WorkOptions>;
    /**
     * By path, the cursors that are not stored yet. They
     * outlive a lease, so that an outage neither repeats a processed message nor looks like a crash.
     */
    unsent: Map<string, import("./attempts.js").Cursor>;
};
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
export declare function resolveOptions(handler: Handler, options: WorkOptions): Required<WorkOptions>;
/**
 * Return the URL of a subscription.
 * @param {import("./cluster.js").Cluster} cluster
 * @param {string} id
 * @param {string} [suffix] An action, such as `/claim`.
 */
export declare function subscriptionUrl(cluster: import("./cluster.js").Cluster, id: string, suffix?: string): URL;
/** The holder of one lease. It serves the pending streams round-robin, and sends heartbeats meanwhile. */
export declare class Claim {
    #private;
    cluster: import("./cluster.js").Cluster;
    subscription: string;
    handler: Handler;
    options: Required<WorkOptions>;
    unsent: Map<string, import("./attempts.js").Cursor>;
    generation: number;
    /** Aborted when no further attempt may start. */
    signal: AbortSignal;
    requestOptions: {
        timeoutMs: number;
    };
    /**
     * The controllers of the handler calls in flight.
     * @type {Set<AbortController>}
     */
    attempts: Set<AbortController>;
    /**
     * @param {Worker} worker
     * @param {Grant} grant
     */
    constructor({ cluster, subscription, handler, options, unsent }: Worker, grant: Grant);
    /** Whether the lease was lost because a handler had blocked the event loop. */
    get wasLostByStall(): boolean;
    /**
     * Process the pending work, and end the lease.
     * @param {object} [options]
     * @param {() => Promise<Grant>} [options.repeatClaim] Returns the same lease with the work that is pending now.
     *   Without it, the claim ends after half a second, and leaves the remaining work to the next one.
     * @param {AbortSignal} [options.signal] Aborts the handler calls, without counting their attempts.
     * @throws {ClusterError} The lease was lost, or could not be ended.
     */
    run({ repeatClaim, signal }?: {
        repeatClaim?: () => Promise<Grant>;
        signal?: AbortSignal;
    }): Promise<void>;
    /**
     * Store the cursor of a stream. Each request names one stream, so a shard that is down cannot fail the others.
     * @param {string} path
     * @param {import("./attempts.js").Cursor} cursor
     */
    store(path: string, cursor: import("./attempts.js").Cursor): Promise<void>;
    /**
     * @param {string} message
     * @param {{stream?: string, error?: unknown}} fields
     */
    warn(message: string, fields: {
        stream?: string;
        error?: unknown;
    }): void;
}
