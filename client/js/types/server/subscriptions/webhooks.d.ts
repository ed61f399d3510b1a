export type Wake = {
    subscription_id: string;
    wake_id: string;
    generation: number;
    streams: import("./attempts.js").PendingStream[];
    callback_url: string;
    callback_token: string;
    /**
     * How long the lease lasts without a heartbeat. Other servers may omit it.
     */
    lease_ttl_ms?: number;
};
/**
 * @typedef {object} Wake The body of a webhook request.
 * @property {string} subscription_id
 * @property {string} wake_id
 * @property {number} generation
 * @property {import("./attempts.js").PendingStream[]} streams
 * @property {string} callback_url
 * @property {string} callback_token
 * @property {number} [lease_ttl_ms] How long the lease lasts without a heartbeat. Other servers may omit it.
 */
/** A webhook request that is forged, stale or for another subscription. */
export declare class WebhookVerificationError extends Error {
    name: string;
}
/** A receiver of webhook requests. It caches the cluster's public keys, so create it once. */
export declare class WebhookReceiver {
    #private;
    /**
     * @param {import("../cluster.js").Cluster} cluster
     * @param {string | string[]} subscriptions The IDs to accept. Others may belong to other users of the cluster.
     */
    constructor(cluster: import("../cluster.js").Cluster, subscriptions: string | string[]);
    /**
     * Verify a request, and process its messages with the retries and dead letters of `runWorker`. After half a second,
     * the remaining work is left to the next request. Each request has its own slots.
     * @param {Request} request A request whose body has not been read.
     * @param {import("./options.js").Handler} handler
     * @param {import("./options.js").WorkOptions & {leaseMs?: number}} [options] `leaseMs` is the subscription's lease
     *   duration. It applies only if another server omits it from the request.
     * @returns {Promise<Response>} The response to send: 204, 401 if the verification fails, or 503 if the cluster should
     *   send the work again.
     */
    handle(request: Request, handler: import("./options.js").Handler, options?: import("./options.js").WorkOptions & {
        leaseMs?: number;
    }): Promise<Response>;
    /**
     * Verify a request's signature, timestamp and subscription, for a receiver that reads the streams itself.
     * @param {Request} request A request whose body has not been read.
     * @returns {Promise<Wake>}
     * @throws {WebhookVerificationError} Respond with 401.
     * @throws {import("../cluster.js").ClusterError} The keys could not be fetched. Respond with 503.
     */
    verify(request: Request): Promise<Wake>;
}
