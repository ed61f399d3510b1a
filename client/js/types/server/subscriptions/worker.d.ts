export type WorkerOptions = import("./options.js").WorkOptions & {
    name?: string;
    signal?: AbortSignal;
};
export type SubscriptionOptions = {
    /**
     * A glob over stream paths: `*` matches one segment, and `**` any number of segments.
     */
    pattern?: string;
    /**
     * Paths to link explicitly. The streams need not exist yet.
     */
    streams?: string[];
    /**
     * The URL to notify of new data. Without it, `runWorker` claims the work.
     */
    webhook?: string;
    /**
     * The stream that notifies workers. The default is `wakes/ID`.
     */
    wakeStream?: string;
    /**
     * How long a lease lasts without a heartbeat. The default is 30 seconds.
     */
    leaseMs?: number;
};
/**
 * @typedef {import("./options.js").WorkOptions & {name?: string, signal?: AbortSignal}} WorkerOptions Other workers see
 *   `name` as the lease holder. `signal` stops the worker: it aborts `work.signal`, waits for the handler calls, and
 *   releases the leases. A call that then throws does not count as a failure.
 */
/**
 * @typedef {object} SubscriptionOptions
 * @property {string} [pattern] A glob over stream paths: `*` matches one segment, and `**` any number of segments.
 * @property {string[]} [streams] Paths to link explicitly. The streams need not exist yet.
 * @property {string} [webhook] The URL to notify of new data. Without it, `runWorker` claims the work.
 * @property {string} [wakeStream] The stream that notifies workers. The default is `wakes/ID`.
 * @property {number} [leaseMs] How long a lease lasts without a heartbeat. The default is 30 seconds.
 */
/**
 * Create a subscription and its wake stream, or confirm that an identical one exists. Data that the streams already
 * hold counts as acknowledged.
 * @param {import("../cluster.js").Cluster} cluster
 * @param {string} id
 * @param {SubscriptionOptions} options
 * @throws {ClusterError} An option is invalid, a scope is missing, the subscription exists with other options, or it is
 *   suspended and the caller may not resume it.
 */
export declare function createSubscription(cluster: import("../cluster.js").Cluster, id: string, options: SubscriptionOptions): Promise<void>;
/**
 * Call a handler for each message of a subscription, in order within each stream and concurrently across streams.
 *
 * Delivery is at least once. A message whose handler throws, times out or kills the process is retried, and finally
 * moved to the stream `PATH.dead-letters/ID`. The worker waits out any outage of the cluster.
 * @param {import("../cluster.js").Cluster} cluster
 * @param {string} subscription The subscription's ID.
 * @param {import("./options.js").Handler} handler
 * @param {WorkerOptions} [options]
 * @returns {Promise<void>} Resolves when the worker has stopped.
 * @throws {ClusterError} The subscription or its wake stream does not exist, or the token is invalid or lacks a scope.
 */
export declare function runWorker(cluster: import("../cluster.js").Cluster, subscription: string, handler: import("./options.js").Handler, options?: WorkerOptions): Promise<void>;
/**
 * Call a handler like `runWorker`, for all subscriptions of a wake stream, including those that are created later.
 *
 * The subscriptions share the `concurrency` slots. A free slot goes to the owner that was served longest ago, and then
 * to its subscription that was served longest ago. The pool skips a subscription that its token may not claim.
 * @param {import("../cluster.js").Cluster} cluster
 * @param {string} wakeStream The wake stream's path.
 * @param {import("./options.js").Handler} handler
 * @param {WorkerOptions} [options]
 * @returns {Promise<void>} Resolves when the pool has stopped.
 * @throws {ClusterError} The wake stream does not exist or is closed, or the token is invalid or lacks a scope.
 */
export declare function runWorkerPool(cluster: import("../cluster.js").Cluster, wakeStream: string, handler: import("./options.js").Handler, options?: WorkerOptions): Promise<void>;
