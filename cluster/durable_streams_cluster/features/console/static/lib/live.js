/** The refresh loop of a view that shows one polled resource. */

import { StaleNotice } from "../components/stale.js";
import { getJson } from "./api.js";
import { poll } from "./poll.js";

const INTERVAL_MS = 2000;

/**
 * Poll a JSON resource, and pass each response to `update`.
 *
 * If a later request fails, the returned notice masks the statuses in `root`, and then `onStale` gets the error.
 * @param {string} route
 * @param {(resource: any) => void} update
 * @param {{root: Element, signal: AbortSignal, onStale?: (error: any) => void}} options
 * @returns {Promise<StaleNotice>} Resolves after the first update, and rejects if the first request fails.
 */
export function keepUpdated(route, update, { root, signal, onStale }) {
  const notice = new StaleNotice(root);
  const firstRequestFailed = new AbortController();
  const pollSignal = AbortSignal.any([signal, firstRequestFailed.signal]);
  let hasLoaded = false;
  return new Promise((resolve, reject) => {
    async function refresh(requestSignal) {
      const resource = await getJson(route, { signal: requestSignal });
      notice.hide();
      update(resource);
      hasLoaded = true;
      resolve(notice);
    }

    function onError(error) {
      if (hasLoaded) {
        notice.show(error);
        onStale?.(error);
      } else {
        firstRequestFailed.abort();
        reject(error);
      }
    }

    poll(refresh, { intervalMs: INTERVAL_MS, signal: pollSignal, onError });
  });
}
