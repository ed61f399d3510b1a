// A worker's requests: their URLs, timeouts and retry rules, and the exchange, which subscriptions.proto documents.
import { ClusterError } from "../cluster.js";
import { encodePath } from "../paths.js";

/** @import { Cluster } from "../cluster.js" */
/** @import { Checkpoint } from "./attempts.js" */
/** @import { Narrowing } from "./batches.js" */

/** How long a worker retries a request. The stream then frees its slot, and a later grant hands it out again. */
export const REQUEST_TIMEOUT_MS = 5000;
export const REQUEST_OPTIONS = { timeoutMs: REQUEST_TIMEOUT_MS };
/** The pause after a failure. */
export const PAUSE_MS = 1000;
/** The query that reads subscriptions without measuring their backlogs, which can take seconds. */
export const BRIEF = { brief: "true" };
/** The rejections that a worker outlasts, apart from the temporary ones. */
const RETRYABLE_CODES = ["CONFLICT", "quota_exceeded"];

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
export function subscriptionUrl(cluster, id, suffix = "") {
  return new URL(cluster.urlOf("__ds/subscriptions/") + encodePath(id).replaceAll("/", "%2F") + suffix);
}

/**
 * Send a call that older servers lack, and return the body of its response.
 * @param {Cluster} cluster
 * @param {URL} url
 * @param {import("../cluster.js").RequestOptions} [options]
 */
export async function postExtension(cluster, url, options) {
  try {
    return (await cluster.send("POST", url, options)).body;
  } catch (error) {
    if (!(error instanceof ClusterError && error.code === "NOT_FOUND")) throw error;
    throw upgradeError(`the server lacks this call, so upgrade it: ${error.message}`);
  }
}

/** @param {string} message */
export const upgradeError = (message) => new ClusterError(message, { status: 503, code: "upgrade_incomplete" });

/** @param {Uint8Array} data */
export const parseJson = (data) => JSON.parse(new TextDecoder().decode(data));

/**
 * Return whether the cluster would reject a repetition of the request too.
 * @param {unknown} error
 * @returns {error is ClusterError}
 */
export function isPermanent(error) {
  return error instanceof ClusterError && !isRetryable(error);
}

/** @param {unknown} error */
export function isRetryable(error) {
  return error instanceof ClusterError && (error.isTemporary || RETRYABLE_CODES.includes(error.code));
}
