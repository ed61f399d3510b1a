/** Notifications of streams that are created or deleted. */

import { connect } from "../../../durable-streams.js";
import { apiUrl, token } from "../../lib/api.js";

/**
 * Return an EventTarget that dispatches `change` whenever the listing of a prefix may have changed.
 *
 * Errors are ignored, because the list is also polled, and reports the errors of those requests.
 * @param {string} prefix
 * @param {AbortSignal} signal Ends the notifications.
 */
export function watchListing(prefix, signal) {
  const changes = new EventTarget();
  const getToken = token.get() ? () => token.get() : undefined;
  const { follow } = connect({ url: apiUrl("v1/stream/"), token: getToken, onRetry: () => {} });
  let following;

  // Browsers allow six HTTP/1.1 connections per origin across all tabs, so a hidden tab must not hold one.
  async function restart() {
    following?.abort();
    if (document.hidden) return;
    following = new AbortController();
    const events = follow(prefix, { include: "changes", signal: AbortSignal.any([signal, following.signal]) });
    for await (const _ of events) changes.dispatchEvent(new Event("change"));
  }

  const restartQuietly = () => restart().catch(() => {});
  document.addEventListener("visibilitychange", restartQuietly, { signal });
  restartQuietly();
  return changes;
}
