/** The refresh loop of a view that shows one polled resource. */

import { banner } from "../components/states.js";
import { getJson } from "./api.js";
import { h } from "./dom.js";
import { patch } from "./patch.js";
import { poll } from "./poll.js";

const INTERVAL_MS = 2000;

/** A server that hangs must not leave old data on the page without a warning. */
const TIMEOUT_MS = 10_000;

/**
 * Poll a JSON resource, and pass each response to `update`.
 *
 * If a later request fails, the view keeps its last data, and the returned element says how old the data is.
 * @param {string} route
 * @param {(resource: any) => void} update
 * @param {AbortSignal} signal Stops the loop.
 * @returns {Promise<HTMLElement>} Resolves after the first update, and rejects if the first request fails.
 */
export function keepUpdated(route, update, signal) {
  const notice = h("div", { hidden: true });
  const firstRequestFailed = new AbortController();
  const pollSignal = AbortSignal.any([signal, firstRequestFailed.signal]);
  let updatedAt;
  return new Promise((resolve, reject) => {
    async function refresh() {
      update(await getJson(route, { signal: AbortSignal.any([signal, AbortSignal.timeout(TIMEOUT_MS)]) }));
      updatedAt = new Date();
      notice.hidden = true;
      resolve(notice);
    }

    function onError(error) {
      if (updatedAt) {
        const reason = error.name === "TimeoutError" ? "The server does not respond." : error.message;
        notice.hidden = false;
        patch(notice, banner("warning", `Not updated since ${updatedAt.toLocaleTimeString()}. ${reason}`));
      } else {
        firstRequestFailed.abort();
        reject(error);
      }
    }

    poll(refresh, { intervalMs: INTERVAL_MS, signal: pollSignal, onError });
  });
}
