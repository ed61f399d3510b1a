import type { Handler, WorkOptions } from "./options.js";
export type Grant = {
    wake_id: string;
    generation: number;
    token: string;
    lease_ttl_ms: number;
    streams: import("./attempts.js").PendingStream[];
};
export type Worker = {
    cluster: import("../cluster.js").Cluster;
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
export declare class Claim {
    #private;
    cluster: import("../cluster.js").Cluster;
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
    /** Whether the lease has ended, or another worker may hold it. */
    get isLost(): boolean;
    /** Whether the lease was lost because a handler had blocked the event loop. */
    get wasLostByStall(): boolean;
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
    run(slots: import("./slots.js").SlotAllocator, { repeatClaim, signal }?: {
        repeatClaim?: () => Promise<Grant>;
        signal?: AbortSignal;
    }): Promise<boolean>;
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
