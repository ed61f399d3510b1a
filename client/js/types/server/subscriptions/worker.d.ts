export type WorkerOptions = import("./options.js").WorkOptions & {
    name?: string;
    signal?: AbortSignal;
    drainTimeoutMs?: number;
    batchSize?: number;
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
     * Let several workers hold different streams at once. Each stream stays in order, in one
     * worker at a time. A repeated create may omit it. For an existing one, use `shareSubscription`.
     */
    shared?: boolean;
    /**
     * How long a lease lasts without a heartbeat. The default is 30 seconds.
     */
    leaseMs?: number;
};
/**
 * @typedef {import("./options.js").WorkOptions & {name?: string, signal?: AbortSignal, drainTimeoutMs?: number,
 *   batchSize?: number}} WorkerOptions
 *   Other workers see `name` as the lease holder. `signal` stops the worker: it starts nothing further, and lets its
 *   handlers continue for `drainTimeoutMs`, which is 0 by default. It then aborts `work.signal`, waits for the handlers
 *   until their timeout, and returns its streams. An interrupted attempt counts as no failure, and is repeated first.
 *   `batchSize`, up to 10,000, gives the handler up to that many messages of one stream. More than 1 needs feature
 *   level 3.
 */
/**
 * @typedef {object} SubscriptionOptions
 * @property {string} [pattern] A glob over stream paths: `*` matches one segment, and `**` any number of segments.
 * @property {string[]} [streams] Paths to link explicitly. The streams need not exist yet.
 * @property {string} [webhook] The URL to notify of new data. Without it, `runWorker` claims the work.
 * @property {string} [wakeStream] The stream that notifies workers. The default is `wakes/ID`.
 * @property {boolean} [shared] Let several workers hold different streams at once. Each stream stays in order, in one
 *   worker at a time. A repeated create may omit it. For an existing one, use `shareSubscription`.
 * @property {number} [leaseMs] How long a lease lasts without a heartbeat. The default is 30 seconds.
 */
/**
 * Create a subscription and its wake stream, or confirm that an identical one exists. Data that the streams already
 * hold counts as acknowledged.
 * @param {import("../cluster.js").Cluster} cluster
 * @param {string} id
 * @param {SubscriptionOptions} options
 * @throws {ClusterError} An option is invalid, a scope is missing, the subscription exists with other options, or it is
 *   suspended and the caller may not resume it. With `shared`, the code is `upgrade_incomplete` below feature level 3.
 */
export declare function createSubscription(cluster: import("../cluster.js").Cluster, id: string, options: SubscriptionOptions): Promise<void>;
/**
 * Let several workers hold different streams of a subscription at once. This keeps all cursors, and cannot be undone.
 * Older workers are then refused, so upgrade them first.
 * @param {import("../cluster.js").Cluster} cluster
 * @param {string} id
 * @throws {ClusterError} The subscription is missing, uses a webhook or has another owner, or the cluster is below
 *   feature level 3.
 */
export declare function shareSubscription(cluster: import("../cluster.js").Cluster, id: string): Promise<void>;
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
