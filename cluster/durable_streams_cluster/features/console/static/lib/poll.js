/** Periodic refresh of data that the server does not push. */

import { ApiError, request, sleep } from "./api.js";

/** The shortest pause between two updates, however often the data changes. */
const MIN_INTERVAL_MS = 300;
/** After this time, a request that needs no quorum finds out whether the server itself responds. */
const PROBE_MS = 5000;
/** After this time, an update is reported as failed. It continues, because the server may only be slow. */
const OVERDUE_MS = 10_000;
/** After this time, an update is aborted, because its connection may be dead. */
const TIMEOUT_MS = 30_000;

/**
 * Call `update` now, and again `intervalMs` after each call has finished, until `signal` aborts.
 *
 * A `change` event of the EventTarget `changes` shortens the wait. Polling pauses while the tab is hidden. An error
 * goes to `onError` and does not stop it.
 * @param {(signal: AbortSignal) => Promise<unknown>} update Must pass the signal to its requests.
 * @param {{intervalMs: number, signal: AbortSignal, changes?: EventTarget, onError?: (error: Error) => void}} options
 */
export async function poll(update, { intervalMs, signal, changes, onError = reportError }) {
  let changed;
  changes?.addEventListener("change", () => changed.abort(), { signal });
  // A sleep rejects only on abort.
  const wait = (delayMs, waitSignal) => sleep(delayMs, waitSignal).catch(() => {});
  while (!signal.aborted) {
    changed = new AbortController(); // The update may miss a change that happens while it runs.
    await runUpdate(update, signal, onError);
    await Promise.all([wait(MIN_INTERVAL_MS, signal), wait(intervalMs, AbortSignal.any([signal, changed.signal]))]);
    while (document.hidden && !signal.aborted) await wait(MIN_INTERVAL_MS, signal);
  }
}

async function runUpdate(update, pollSignal, onError) {
  const signal = AbortSignal.any([pollSignal, AbortSignal.timeout(TIMEOUT_MS)]);

  function report(error) {
    if (!signal.aborted) onError(error);
  }

  let overdue = new ApiError({ status: 0, code: "unreachable", message: "The server does not respond." });

  async function probe() {
    await request("v1/whoami", { signal });
    const message = "The server responds, but this request is still waiting. The cluster may lack a majority.";
    overdue = new ApiError({ status: 503, code: "unavailable", message });
  }

  const probeTimer = setTimeout(() => probe().catch(() => {}), PROBE_MS);
  const overdueTimer = setTimeout(() => report(overdue), OVERDUE_MS);
  try {
    await update(signal);
  } catch (error) {
    report(error);
  } finally {
    clearTimeout(probeTimer);
    clearTimeout(overdueTimer);
  }
}
