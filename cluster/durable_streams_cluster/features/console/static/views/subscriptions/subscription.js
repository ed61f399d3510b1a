/** Presentation of a subscription's fields, shared by the list and the detail page. */

import { badge } from "../../components/page.js";
import { h } from "../../lib/dom.js";
import { formatBytes, formatCount } from "../../lib/format.js";

export const SUBSCRIPTIONS_ROUTE = "v1/stream/__ds/subscriptions";

export const TYPE_LABELS = { webhook: "Webhook", "pull-wake": "Pull-wake" };

/** The most rows that a table shows. The API has no paging, and every refresh compares all rows. */
export const MAX_ROWS = 200;

/** Return a badge for the state that matters most to an operator. */
export function statusBadge({ status, holder, pending }) {
  if (status === "suspended") return badge("Suspended", "warning");
  if (status === "failed") return badge("Failing", "danger");
  if (holder !== null) return badge("Leased", "accent");
  return pending ? badge("Pending", "neutral") : badge("Caught up", "success");
}

/** Return text that is cut off at the width of a column. Its tooltip has all of it. */
export function clipped(text) {
  return h("span", { class: "subscription-text truncate", title: text }, text);
}

/** Return the size of a backlog. The server reports a lower bound if there are too many streams to measure. */
export function formatBacklogBytes({ bytes, truncated }) {
  return `${truncated ? "≥ " : ""}${formatBytes(bytes)}`;
}

/** Return the number of streams in a backlog, as in "3 streams". */
export function formatBacklogStreams({ streams }) {
  return `${formatCount(streams)} ${streams === 1 ? "stream" : "streams"}`;
}

/**
 * Return a note that a table shows only its first `MAX_ROWS` rows, or null if it shows all `count`.
 * `mayHaveMore` means that the server sends at most `count` rows.
 */
export function truncationNote(count, advice, mayHaveMore = false) {
  if (count <= MAX_ROWS) return null;
  const total = `${mayHaveMore ? "at least " : ""}${formatCount(count)}`;
  return h("p", { class: "subscription-note muted" }, `Showing ${MAX_ROWS} of ${total}. ${advice}`);
}
