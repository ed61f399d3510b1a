// The URLs, timeouts and retry rules that a worker's requests share.
import { ClusterError } from "../cluster.js";
import { encodePath } from "../paths.js";

/** @import { Cluster, RequestOptions } from "../cluster.js" */

/** How long a worker retries a request. The stream then frees its slot, and a later claim hands it out again. */
export const REQUEST_TIMEOUT_MS = 5000;
/** The pause after a failure, or after a claim that has achieved nothing. */
export const PAUSE_MS = 1000;
/** The query that reads subscriptions without measuring their backlogs, which can take seconds. */
export const BRIEF = { brief: "true" };
/** The rejections that a worker outlasts, apart from the temporary ones. */
const RETRYABLE_CODES = ["CONFLICT", "quota_exceeded"];

/** @typedef {{id: string, wake_stream: string | null, pending: boolean, owner: string | null}} SubscriptionSummary */

/**
 * Return the URL of a subscription.
 * @param {Cluster} cluster
 * @param {string} id
 * @param {string} [suffix] An action, such as `/claim`.
 * @throws {TypeError} The ID is invalid.
 */
export function subscriptionUrl(cluster, id, suffix = "") {
  return new URL(cluster.urlOf("__ds/subscriptions/") + encodePath(id).replaceAll("/", "%2F") + suffix);
}

/**
 * Return the subscriptions that the token may use.
 * @param {Cluster} cluster
 * @param {RequestOptions} options
 * @returns {Promise<SubscriptionSummary[]>}
 */
export async function listSubscriptions(cluster, options) {
  const response = await cluster.request("GET", "__ds/subscriptions", { ...options, query: BRIEF });
  return (await response.json()).subscriptions;
}

/**
 * Return whether the cluster would reject a repetition of the request too.
 * @param {unknown} error
 * @returns {error is ClusterError}
 */
export function isPermanent(error) {
  return error instanceof ClusterError && !error.isTemporary && !RETRYABLE_CODES.includes(error.code);
}
