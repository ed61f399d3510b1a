/** Periodic refresh of data that the server does not push. */

import { sleep } from "./api.js";

/**
 * Call `update` now, and again `intervalMs` after each call has finished, until `signal` aborts.
 *
 * Polling pauses while the tab is hidden. An error goes to `onError` and does not stop it.
 */
export async function poll(update, { intervalMs, signal, onError = reportError }) {
  while (!signal.aborted) {
    try {
      await update();
    } catch (error) {
      if (!signal.aborted) onError(error);
    }
    do {
      await sleep(intervalMs, signal).catch(() => {}); // It rejects only on abort, which ends both loops.
    } while (document.hidden && !signal.aborted);
  }
}
