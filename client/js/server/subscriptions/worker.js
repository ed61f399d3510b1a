// Subscriptions, and the workers that claim their work (PROTOCOL 6, 7.2).
import { ClusterError, createJsonStream } from "../cluster.js";
import { MAX_BATCH_SIZE } from "./batches.js";
import { resolveOptions } from "./options.js";
import { Pool } from "./pool.js";
import { parseJson, postExtension, subscriptionUrl, upgradeError } from "./requests.js";
import { WakeSearch } from "./search.js";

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
export async function createSubscription(cluster, id, options) {
  const { pattern, streams, webhook, wakeStream = `wakes/${id}`, shared, leaseMs } = options;
  const url = subscriptionUrl(cluster, id);
  const delivery = webhook
    ? { type: "webhook", webhook: { url: webhook } }
    : { type: "pull-wake", wake_stream: wakeStream };
  if (!webhook) {
    await createJsonStream(cluster, wakeStream).catch((error) => {
      // The `wake` scope suffices for a stream that someone else has created.
      if (!(error instanceof ClusterError && error.status === 403)) throw error;
    });
  }
  const body = JSON.stringify({ ...delivery, pattern, streams, shared: shared || undefined, lease_ttl_ms: leaseMs });
  const response = await cluster.request("PUT", url, { body });
  const info = await response.json();
  if (shared && !info.shared) {
    const problem = `subscription "${id}" exists but is not shared, because the server does not support that`;
    throw upgradeError(`${problem}; upgrade the server, and then call shareSubscription`);
  }
  if (info.status === "suspended") {
    const problem = `subscription "${id}" is suspended, and this credential cannot resume it`;
    const fix = "repeat the create with a token that has the subject of its creator, or the admin scope";
    throw new ClusterError(`${problem}; ${fix}`, { status: 409, code: "SUBSCRIPTION_SUSPENDED" });
  }
}

/**
 * Let several workers hold different streams of a subscription at once. This keeps all cursors, and cannot be undone.
 * Older workers are then refused, so upgrade them first.
 * @param {import("../cluster.js").Cluster} cluster
 * @param {string} id
 * @throws {ClusterError} The subscription is missing, uses a webhook or has another owner, or the cluster is below
 *   feature level 3.
 */
export async function shareSubscription(cluster, id) {
  await postExtension(cluster, subscriptionUrl(cluster, id, "/share"));
}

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
export async function runWorker(cluster, subscription, handler, options = {}) {
  await serve(cluster, { subscription }, handler, options);
}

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
export async function runWorkerPool(cluster, wakeStream, handler, options = {}) {
  await serve(cluster, { wakeStream }, handler, options);
}

/**
 * @param {import("../cluster.js").Cluster} cluster
 * @param {import("./search.js").Source} source
 * @param {import("./options.js").Handler} handler
 * @param {WorkerOptions} options
 */
async function serve(cluster, source, handler, options) {
  const { signal, batchSize, name = `worker-${crypto.randomUUID().slice(0, 8)}` } = options;
  if (batchSize !== undefined && !(Number.isInteger(batchSize) && batchSize >= 1 && batchSize <= MAX_BATCH_SIZE)) {
    throw new RangeError(`invalid batchSize ${batchSize}: expected an integer from 1 to ${MAX_BATCH_SIZE}`);
  }
  const identity = { worker: name, uses_batches: (batchSize ?? 1) > 1 };
  /** @type {import("./requests.js").Exchange} */
  async function exchange(id, request, attemptTimeoutMs) {
    const init = { body: JSON.stringify({ ...identity, ...request }), timeoutMs: 0, attemptTimeoutMs };
    const sending = postExtension(cluster, subscriptionUrl(cluster, id, "/exchange"), init);
    return sending.then(parseJson).catch((cause) => {
      if (cause instanceof ClusterError) throw cause;
      // The token function has failed, or a proxy has answered with a page of its own.
      throw new ClusterError(`the exchange has failed: ${cause}`, { status: 0, code: "outcome_unknown", cause });
    });
  }
  const pool = new Pool(
    cluster,
    { ...resolveOptions(handler, options), batchSize },
    exchange,
    "subscription" in source,
  );
  const search = new WakeSearch(pool, source);
  if (signal?.aborted) return;
  const stop = () => pool.stop(signal?.reason, pool.options.drainTimeoutMs);
  signal?.addEventListener("abort", stop);
  await search.run();
  await pool.close().finally(() => signal?.removeEventListener("abort", stop));
}
