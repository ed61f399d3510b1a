import { ClusterError } from "../cluster.js";
import type { Cluster } from "../cluster.js";
import type { Checkpoint } from "./attempts.js";
import type { Narrowing } from "./batches.js";
/** @import { Cluster } from "../cluster.js" */
/** @import { Checkpoint } from "./attempts.js" */
/** @import { Narrowing } from "./batches.js" */
/** How long a worker retries a request. The stream then frees its slot, and a later grant hands it out again. */
export declare const REQUEST_TIMEOUT_MS = 5000;
export declare const REQUEST_OPTIONS: {
    timeoutMs: number;
};
/** The pause after a failure. */
export declare const PAUSE_MS = 1000;
/** The query that reads subscriptions without measuring their backlogs, which can take seconds. */
export declare const BRIEF: {
    brief: string;
};
export type Ack = {
    path: string;
    offset: string;
    checkpoint: Checkpoint;
    retry_after_ms: number;
    narrowing?: Narrowing;
};
export type Grant = {
    path: string;
    offset: string;
    tail: string;
    checkpoint: Checkpoint;
    is_started?: boolean;
    narrowing?: Narrowing;
};
export type ExchangeRequest = {
    claim_id: string;
    sequence: number;
    acks: Ack[];
    keep: string[];
    take: number;
};
export type ExchangeResult = {
    grants: Grant[];
    generation: number;
    lease_ttl_ms: number;
    shared: boolean;
    has_more: boolean;
    has_interrupted?: boolean;
    unstored: string[];
    unconfirmed?: string[];
    warning?: string;
};
export type Exchange = (subscription: string, request: ExchangeRequest, timeoutMs: number) => Promise<ExchangeResult>;
/**
 * @typedef {{path: string, offset: string, checkpoint: Checkpoint, retry_after_ms: number, narrowing?: Narrowing}} Ack
 * @typedef {{path: string, offset: string, tail: string, checkpoint: Checkpoint, is_started?: boolean,
 *   narrowing?: Narrowing}} Grant
 * @typedef {{claim_id: string, sequence: number, acks: Ack[], keep: string[], take: number}} ExchangeRequest
 * @typedef {{grants: Grant[], generation: number, lease_ttl_ms: number, shared: boolean, has_more: boolean,
 *   has_interrupted?: boolean, unstored: string[], unconfirmed?: string[], warning?: string}} ExchangeResult
 * @typedef {(subscription: string, request: ExchangeRequest, timeoutMs: number) => Promise<ExchangeResult>} Exchange
 */
/**
 * Return the URL of a subscription.
 * @param {Cluster} cluster
 * @param {string} id
 * @param {string} [suffix] An action, such as `/exchange`.
 * @throws {TypeError} The ID is invalid.
 */
export declare function subscriptionUrl(cluster: Cluster, id: string, suffix?: string): URL;
/**
 * Send a call that older servers lack, and return the body of its response.
 * @param {Cluster} cluster
 * @param {URL} url
 * @param {import("../cluster.js").RequestOptions} [options]
 */
export declare function postExtension(cluster: Cluster, url: URL, options?: import("../cluster.js").RequestOptions): Promise<Uint8Array<ArrayBuffer>>;
/** @param {string} message */
export declare const upgradeError: (message: string) => ClusterError;
/** @param {Uint8Array} data */
export declare const parseJson: (data: Uint8Array) => any;
/**
 * Return whether the cluster would reject a repetition of the request too.
 * @param {unknown} error
 * @returns {error is ClusterError}
 */
export declare function isPermanent(error: unknown): error is ClusterError;
/** @param {unknown} error */
export declare function isRetryable(error: unknown): boolean;
