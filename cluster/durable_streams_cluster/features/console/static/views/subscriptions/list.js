/** The list of subscriptions, with a filter. */

import { codeBlock } from "../../components/copy.js";
import { card, pageHeader } from "../../components/page.js";
import { searchField } from "../../components/search.js";
import { liveValue } from "../../components/stale.js";
import { emptyState } from "../../components/states.js";
import { table } from "../../components/table.js";
import { apiUrl } from "../../lib/api.js";
import { h } from "../../lib/dom.js";
import { createMatcher } from "../../lib/filter.js";
import { formatRelativeTime } from "../../lib/format.js";
import { keepUpdated } from "../../lib/live.js";
import { patch } from "../../lib/patch.js";
import { href, updateQuery } from "../../lib/router.js";
import { session } from "../../lib/session.js";
import { addShortcut } from "../../lib/shortcuts.js";
import { setupNote } from "../streams/snippets.js";
import {
  clipped,
  formatBacklogBytes,
  formatBacklogStreams,
  MAX_ROWS,
  SUBSCRIPTIONS_ROUTE,
  statusBadge,
  TYPE_LABELS,
  truncationNote,
} from "./subscription.js";

const NONE = "–";

/** @type {import("../../components/table.js").Column[]} */
const COLUMNS = [
  { header: "Subscription", cell: ({ id }) => clipped(id) },
  { header: "Status", cell: statusBadge },
  { header: "Type", cell: ({ type }) => clipped(TYPE_LABELS[type]) },
  { header: "Pattern", class: "mono", cell: ({ pattern }) => clipped(pattern ?? NONE) },
  { header: "Backlog", align: "end", cell: ({ backlog }) => liveValue(backlogCell(backlog)) },
  { header: "Lease holder", cell: ({ holder }) => liveValue(clipped(holder ?? NONE)) },
  { header: "Last error", cell: ({ last_error }) => errorCell(last_error) },
];

/** Render `#/subscriptions?filter=`. */
export async function renderList({ root, query, signal }) {
  let subscriptions = [];
  const list = table({
    label: "Subscriptions",
    columns: COLUMNS,
    rowKey: ({ id }) => id,
    rowHref: ({ id }) => href("subscriptions", id),
  });
  const footer = h("div");
  const empty = noSubscriptions();
  const noMatches = emptyState({ icon: "search", title: "No matching subscriptions" });
  const filter = h("input", {
    type: "search",
    "aria-label": "Filter subscriptions",
    placeholder: "Filter by ID, pattern or lease holder",
    value: query.get("filter") ?? "",
    oninput() {
      updateQuery({ filter: filter.value || null });
      show();
      notice.maskStatuses();
    },
  });

  function show() {
    const isMatch = createMatcher(filter.value);
    const matches = subscriptions.filter(({ id, pattern, holder }) =>
      [id, pattern, holder].some((value) => isMatch(value ?? "")),
    );
    list.setRows(matches.slice(0, MAX_ROWS));
    list.element.hidden = matches.length === 0;
    empty.hidden = subscriptions.length > 0;
    noMatches.hidden = subscriptions.length === 0 || matches.length > 0;
    patch(footer, truncationNote(matches.length, "Use the filter to find the others."));
  }

  function update(response) {
    subscriptions = response.subscriptions;
    show();
  }

  const notice = await keepUpdated(SUBSCRIPTIONS_ROUTE, update, { root, signal });
  addShortcut({ keys: "/", description: "Filter subscriptions", run: () => filter.focus(), signal });
  root.append(
    pageHeader({ title: "Subscriptions" }),
    h("div", { class: "toolbar" }, searchField(filter)),
    notice.element,
    card({ isFlush: true }, list.element, empty, noMatches, footer),
  );
}

function backlogCell(backlog) {
  if (backlog.streams === 0 && !backlog.truncated) return NONE;
  return [formatBacklogBytes(backlog), h("span", { class: "muted" }, ` in ${formatBacklogStreams(backlog)}`)];
}

function errorCell(error) {
  if (!error) return NONE;
  return [clipped(error.message), h("span", { class: "muted" }, formatRelativeTime(error.time))];
}

function noSubscriptions() {
  const authorization = session.isAuthEnabled ? ' -H "Authorization: Bearer $DURABLE_STREAMS_TOKEN"' : "";
  const put = (route) => `curl -X PUT ${apiUrl(route)} \\\n  -H 'Content-Type: application/json'${authorization}`;
  const spec = '{"type": "pull-wake", "pattern": "jobs/*", "wake_stream": "wakes"}';
  const commands = `${put("v1/stream/wakes")}\n${put(`${SUBSCRIPTIONS_ROUTE}/my-workers`)} \\\n  -d '${spec}'`;
  return emptyState(
    {
      icon: "subscriptions",
      title: "No subscriptions yet",
      message: "A subscription wakes a worker or calls a webhook when its streams have new data.",
    },
    codeBlock(commands, { label: "Create a subscription" }),
    setupNote("curl"),
  );
}
