// Subscriptions, and the worker that claims their work (PROTOCOL 6, 7.2).
import { sleep } from "../connection/abort.js";
import { Claim, PAUSE_MS, REQUEST_TIMEOUT_MS, resolveOptions, subscriptionUrl } from "./claim.js";
import { ClusterError, createJsonStream } from "./cluster.js";

/** An idle worker checks for work after this time without a response from the wake stream. */
const POLL_INTERVAL_MS = 30_000;
/** The rejections that a worker outlasts, apart from the temporary ones. */
const RETRYABLE_CODES = ["CONFLICT", "quota_exceeded"];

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
 * @param {import("./cluster.js").Cluster} cluster
 * @param {string} id
 * @param {SubscriptionOptions} options
 * @throws {ClusterError} An option is invalid, a scope is missing, the subscription exists with other options, or it is
 *   suspended and the caller may not resume it.
 */
export async function createSubscription(cluster, id, options) {
  const { pattern, streams, webhook, wakeStream = `wakes/${id}`, leaseMs } = options;
  const url = subscriptionUrl(cluster, id);
  const delivery = webhook
    ? { type: "webhook", webhook: { url: webhook } }
    : { type: "pull-wake", wake_stream: wakeStream };
  if (!webhook) {
    try {
      await createJsonStream(cluster, wakeStream);
    } catch (error) {
      // The `wake` scope suffices for a stream that someone else has created.
      if (!(error instanceof ClusterError && error.status === 403)) throw error;
    }
  }
  const body = JSON.stringify({ ...delivery, pattern, streams, lease_ttl_ms: leaseMs });
  const response = await cluster.request("PUT", url, { body });
  const info = await response.json();
  if (info.status === "suspended") {
    const problem = `subscription "${id}" is suspended, and this credential cannot resume it`;
    const fix = "repeat the create with a token that has the subject of its creator, or the admin scope";
    throw new ClusterError(`${problem}; ${fix}`, { status: 409, code: "SUBSCRIPTION_SUSPENDED" });
  }
}

/**
 * Call a handler for each message of a subscription, in order within each stream and concurrently across streams.
 *
 * Delivery is at least once. A message whose handler throws, times out or kills the process is retried, and finally
 * moved to the stream `PATH.dead-letters/ID`. The worker waits out any outage of the cluster.
 * @param {import("./cluster.js").Cluster} cluster
 * @param {string} subscription The subscription's ID.
 * @param {import("./claim.js").Handler} handler
 * @param {import("./claim.js").WorkOptions & {name?: string, signal?: AbortSignal}} [options] Other workers see `name`
 *   as the lease holder. `signal` stops the worker: it aborts `work.signal`, waits for the handler calls, and releases
 *   the lease. A call that then throws does not count as a failure.
 * @returns {Promise<void>} Resolves when the worker has stopped.
 * @throws {ClusterError} The subscription or its wake stream does not exist, or the token is invalid or lacks a scope.
 */
export async function runWorker(cluster, subscription, handler, options = {}) {
  const { name = `worker-${crypto.randomUUID().slice(0, 8)}`, signal } = options;
  const worker = { cluster, subscription, handler, options: resolveOptions(handler, options), unsent: new Map() };
  const url = subscriptionUrl(cluster, subscription);
  // With one key for all claims, the worker regains a lease whose response it has missed.
  const body = JSON.stringify({ worker: name, idempotency_key: crypto.randomUUID() });
  /** @type {string | undefined} */
  let wakeStream;
  let isPolling = false;

  /** @returns {Promise<import("./claim.js").Grant>} */
  async function claim() {
    const response = await cluster.request("POST", new URL(`${url}/claim`), { body, timeoutMs: REQUEST_TIMEOUT_MS });
    return response.json();
  }

  /**
   * Read the tail of the wake stream. Return undefined if it is unavailable, because the other shards may have work.
   * @param {string} path
   */
  async function readTail(path) {
    try {
      const tail = await cluster.request("GET", path, { query: { offset: "now" }, signal, timeoutMs: 0 });
      isPolling = false;
      return tail;
    } catch (error) {
      if (!(error instanceof ClusterError && error.isTemporary)) throw error;
      if (!isPolling) warn("wake stream is unavailable; polling for work", error);
      isPolling = true;
      return undefined;
    }
  }

  /** @param {unknown} error */
  function ignoreLackOfWork(error) {
    const code = error instanceof ClusterError ? error.code : "";
    // A wake event follows when there is work, when the other lease ends, or when the subscription is resumed.
    if (code === "SUBSCRIPTION_SUSPENDED") warn("subscription is suspended", error);
    else if (code !== "NO_PENDING_WORK" && code !== "ALREADY_CLAIMED") throw error;
  }

  /**
   * @param {string} message
   * @param {unknown} error
   */
  function warn(message, error) {
    worker.options.onWarning(message, { subscription, error });
  }

  while (!signal?.aborted) {
    try {
      if (wakeStream === undefined) {
        const info = await readPullSubscription(cluster, url, signal);
        wakeStream = info.wake_stream;
        // Events and dead letters have the full ID, which a tenant may abbreviate.
        worker.subscription = info.id;
      }
      // Read the tail first, so that no event between the claim and the wait is missed.
      const tail = await readTail(wakeStream);
      const grant = await claim().catch(ignoreLackOfWork);
      if (grant) {
        const run = new Claim(worker, grant).run({ repeatClaim: claim, signal });
        await run.catch((error) => warn("worker lost its lease", error));
      } else if (tail) {
        await waitForEvent(worker, wakeStream, tail, signal);
      } else {
        await sleep(PAUSE_MS, signal);
      }
    } catch (error) {
      if (signal?.aborted) return;
      if (error instanceof ClusterError && !error.isTemporary && !RETRYABLE_CODES.includes(error.code)) throw error;
      warn("worker request failed (retrying)", error);
      await sleep(PAUSE_MS, signal).catch(() => {});
    }
  }
}

/**
 * @param {import("./cluster.js").Cluster} cluster
 * @param {URL} url The subscription's URL.
 * @param {AbortSignal} [signal]
 * @returns {Promise<{id: string, wake_stream: string}>}
 */
async function readPullSubscription(cluster, url, signal) {
  const info = await (await cluster.request("GET", url, { signal })).json();
  if (info.wake_stream) return info;
  const message = `cannot claim work from "${info.id}": it is a webhook subscription; use WebhookReceiver`;
  throw new ClusterError(message, { status: 400, code: "INVALID_REQUEST" });
}

/**
 * Wait until the wake stream announces the worker's subscription, or a long poll ends without events.
 * @param {import("./claim.js").Worker} worker
 * @param {string} wakeStream
 * @param {Response} page The last read of the wake stream.
 * @param {AbortSignal} [signal]
 */
async function waitForEvent({ cluster, subscription }, wakeStream, page, signal) {
  while (!page.headers.has("stream-closed")) {
    const query = { offset: String(page.headers.get("stream-next-offset")), live: "long-poll" };
    const options = { query, signal, timeoutMs: 0, attemptTimeoutMs: POLL_INTERVAL_MS };
    try {
      page = await cluster.request("GET", wakeStream, options);
    } catch {
      // The events may have expired. If the failure persists, the next requests report it.
      return sleep(PAUSE_MS, signal);
    }
    if (page.status === 204) return;
    /** @type {any[]} */
    const events = await page.json();
    if (events.some((event) => event?.subscription_id === subscription)) return;
  }
  throw new ClusterError(`the wake stream "${wakeStream}" is closed`, { status: 409, code: "stream_closed" });
}
