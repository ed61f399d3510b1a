// Renewal of a stream's TTL while work on the stream is running.
import { sleep } from "../connection/abort.js";
import { ClusterError, headStream } from "./cluster.js";

const RENEWALS_PER_TTL = 3;
/** The interval for the shortest possible TTL, which is one second. Shorter work causes no request. */
const MIN_INTERVAL_MS = 1000 / RENEWALS_PER_TTL;
/** The longest time between two lookups of the TTL. Another client may set it or shorten it to a minute meanwhile. */
const RECHECK_INTERVAL_MS = 20_000;

/**
 * Read a stream three times per TTL, until the work ends or the stream is deleted. A writer that holds a lease on the
 * stream does not need this, because a TTL does not expire such a stream.
 * @param {import("./cluster.js").Cluster} cluster
 * @param {string} path A stream that the caller has just read or written.
 * @param {Promise<unknown>} work
 * @param {string[]} [dependencies] Streams with longer TTLs that the stream refers to. Each renewal reads them first.
 * @throws {ClusterError} The cluster has rejected a request. Temporary failures are retried.
 */
export async function keepAlive(cluster, path, work, dependencies = []) {
  const ended = new AbortController();
  const { signal } = ended;
  const end = () => ended.abort();
  work.then(end, end);
  const options = { signal, timeoutMs: Infinity };
  const readOptions = { ...options, query: { offset: "now" } };
  try {
    await sleep(MIN_INTERVAL_MS, signal);
    let renewedAtMs = -Infinity;
    for (;;) {
      const head = await headStream(cluster, path, options);
      const renewalIntervalMs = (Number(head["stream-ttl"]) * 1000) / RENEWALS_PER_TTL;
      const delayMs = Math.min(renewalIntervalMs || Infinity, RECHECK_INTERVAL_MS);
      const nowMs = performance.now();
      if (renewalIntervalMs && nowMs + delayMs >= renewedAtMs + renewalIntervalMs) {
        for (const dependency of dependencies) {
          await cluster.request("GET", dependency, readOptions).catch(ignoreDeleted);
        }
        await cluster.request("GET", path, readOptions);
        renewedAtMs = nowMs;
      }
      await sleep(delayMs, signal);
    }
  } catch (error) {
    if (!signal.aborted) ignoreDeleted(error);
  }
}

/** @param {unknown} error */
function ignoreDeleted(error) {
  if (!(error instanceof ClusterError && ["not_found", "deleted"].includes(error.code))) throw error;
}
