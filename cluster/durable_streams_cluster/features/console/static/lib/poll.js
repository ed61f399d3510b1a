/** Periodic refresh of data that the server does not push. */

import { sleep } from "./api.js";

/** The shortest pause between two updates, however often the data changes. */
const MIN_INTERVAL_MS = 300;

/**
 * Call `update` now, and again `intervalMs` after each call has finished, until `signal` aborts.
 *
 * A `change` event of the EventTarget `changes` shortens the wait. Polling pauses while the tab is hidden. An error
 * goes to `onError` and does not stop it.
 * @param {() => Promise<unknown>} update
 * @param {{intervalMs: number, signal: AbortSignal, changes?: EventTarget, onError?: (error: Error) => void}} options
 */
export async function poll(update, { intervalMs, signal, changes, onError = reportError }) {
  let changed;
  changes?.addEventListener("change", () => changed.abort(), { signal });
  // A sleep rejects only on abort.
  const wait = (delayMs, waitSignal) => sleep(delayMs, waitSignal).catch(() => {});
  while (!signal.aborted) {
    changed = new AbortController(); // The update may miss a change that happens while it runs.
    try {
      await update();
    } catch (error) {
      if (!signal.aborted) onError(error);
    }
    await Promise.all([wait(MIN_INTERVAL_MS, signal), wait(intervalMs, AbortSignal.any([signal, changed.signal]))]);
    while (document.hidden && !signal.aborted) await wait(MIN_INTERVAL_MS, signal);
  }
}
