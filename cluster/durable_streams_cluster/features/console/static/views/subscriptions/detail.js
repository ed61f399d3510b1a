/** The page of one subscription: its state, its configuration, its workers and the backlog of each stream. */

import { badge, card, pageHeader, properties, stat } from "../../components/page.js";
import { liveValue } from "../../components/stale.js";
import { banner, emptyState } from "../../components/states.js";
import { table } from "../../components/table.js";
import { h } from "../../lib/dom.js";
import { formatBytes, formatCount, formatDuration, formatTime } from "../../lib/format.js";
import { keepUpdated } from "../../lib/live.js";
import { patch } from "../../lib/patch.js";
import { href } from "../../lib/router.js";
import { session } from "../../lib/session.js";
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

/** The server lists at most this many streams of a subscription. */
const MAX_LISTED_STREAMS = 10_000;
/** A worker's row names at most this many of its streams. */
const MAX_WORKER_STREAMS = 5;

/** @type {import("../../components/table.js").Column[]} */
const WORKER_COLUMNS = [
  { header: "Worker", cell: ({ name }) => clipped(name) },
  { header: "Held streams", cell: ({ streams }) => liveValue(heldStreamsCell(streams)) },
];

/** @type {(id: string) => import("../../components/table.js").Column[]} */
const columnsFor = (id) => [
  { header: "Stream", cell: ({ path }) => streamLink(path) },
  { header: "Matched by", cell: ({ link_type }) => (link_type === "explicit" ? "Path" : "Pattern") },
  { header: "Acknowledged offset", class: "mono", cell: ({ acked_offset }) => acked_offset },
  { header: "Backlog", align: "end", cell: ({ backlog_bytes }) => liveValue(formatBytes(backlog_bytes)) },
  { header: "Failing message", cell: ({ checkpoint }) => failureCell(checkpoint) },
  { header: "Dead letters", align: "end", cell: (stream) => deadLettersCell(id, stream) },
];

/** Render `#/subscriptions/<id>`. */
export async function renderDetail({ root, path: id, signal }) {
  const status = h("span", { role: "status" });
  const problems = h("div", { class: "stack live-detail" });
  const summary = h("div", { class: "grid" });
  const configuration = h("div");
  const workers = table({ label: "Workers", columns: WORKER_COLUMNS, rowKey: ({ name }) => name });
  const workersFooter = h("div");
  const streams = table({ label: "Streams", columns: columnsFor(id), rowKey: ({ path }) => path });
  const footer = h("div");

  function update(subscription) {
    patch(status, statusBadge(subscription));
    patch(problems, ...problemBanners(subscription));
    problems.hidden = !problems.hasChildNodes();
    patch(summary, ...summaryStats(subscription));
    patch(configuration, properties(configurationRows(subscription)));
    workers.setRows(subscription.workers.slice(0, MAX_ROWS));
    workers.element.hidden = subscription.workers.length === 0;
    patch(workersFooter, workersNote(subscription.workers.length));
    streams.setRows(selectStreams(subscription.streams));
    streams.element.hidden = subscription.streams.length === 0;
    patch(footer, streamsFooter(subscription.streams.length));
  }

  function onStale(error) {
    if (error.code === "SUBSCRIPTION_NOT_FOUND") patch(status, badge("Deleted", "danger"));
  }

  const route = `${SUBSCRIPTIONS_ROUTE}/${encodeURIComponent(id)}`;
  const notice = await keepUpdated(route, update, { root, signal, onStale });
  root.append(
    pageHeader({ title: id, breadcrumbs: [{ label: "Subscriptions", href: href("subscriptions") }], badges: [status] }),
    notice.element,
    problems,
    summary,
    card({ title: "Configuration" }, configuration),
    card({ title: "Workers", isFlush: true }, workers.element, workersFooter),
    card({ title: "Streams", isFlush: true }, streams.element, footer),
  );
}

function problemBanners({ status, last_error: error }) {
  const suspension = "The credential was revoked or lost a scope. To resume, repeat the request that created it.";
  return [
    status === "suspended" && banner("warning", h("strong", {}, "Suspended. "), suspension),
    error && banner("danger", h("strong", {}, `Last error, ${formatTime(error.time)}: `), error.message),
  ];
}

function summaryStats({ backlog, longest_wait_ms, workers, lease_ttl_ms, generation }) {
  return [
    stat({ label: "Backlog", value: formatBacklogBytes(backlog), hint: `In ${formatBacklogStreams(backlog)}` }),
    stat({ label: "Longest wait", value: formatDuration(longest_wait_ms), hint: "Of a stream that could run" }),
    stat({ label: "Workers", value: formatCount(workers.length), hint: `Lease TTL ${formatDuration(lease_ttl_ms)}` }),
    stat({ label: "Generation", value: formatCount(generation), hint: "Increases with every wake or grant" }),
  ];
}

function configurationRows({ type, shared, pattern, webhook, wake_stream, created_at, description }) {
  return [
    ["Type", TYPE_LABELS[type]],
    ["Shared", type === "pull-wake" && (shared ? "Yes, workers hold different streams" : "No, one worker at a time")],
    ["Pattern", pattern && h("span", { class: "mono" }, pattern)],
    ["Webhook URL", webhook?.url && h("span", { class: "mono" }, webhook.url)],
    ["Wake stream", wake_stream && streamLink(wake_stream)],
    ["Created", formatTime(created_at)],
    ["Description", description],
  ].filter(([, value]) => value);
}

function heldStreamsCell(paths) {
  if (paths.length === 0) return "–";
  const links = paths.slice(0, MAX_WORKER_STREAMS).map((path) => h("div", streamLink(path)));
  const omitted = paths.length - links.length;
  return [links, omitted > 0 && h("span", { class: "muted" }, `and ${formatCount(omitted)} more`)];
}

function workersNote(count) {
  if (count > 0) return truncationNote(count, "The workers are sorted by name.");
  return h("p", { class: "subscription-note muted" }, "No worker holds a stream.");
}

/** Return the streams with failures or the largest backlog, in the server's order, so that rows do not move. */
function selectStreams(streams) {
  const severity = ({ checkpoint }) => (checkpoint?.error ? 2 : Math.sign(checkpoint?.dead_letters ?? 0));
  const ranked = streams.toSorted((a, b) => severity(b) - severity(a) || b.backlog_bytes - a.backlog_bytes);
  const largest = new Set(ranked.slice(0, MAX_ROWS));
  return streams.filter((stream) => largest.has(stream));
}

function streamsFooter(count) {
  const advice = "These streams have failures or the largest backlog.";
  if (count > 0) return truncationNote(count, advice, count >= MAX_LISTED_STREAMS);
  return emptyState({ icon: "streams", title: "No streams", message: "No stream that you may list is linked yet." });
}

/** @param {{error?: string, failures?: number}} [checkpoint] */
function failureCell({ error, failures } = {}) {
  if (!error) return "–";
  return [clipped(error), h("span", { class: "muted" }, `Failed attempts: ${formatCount(failures)}`)];
}

function deadLettersCell(id, { path, checkpoint }) {
  const count = checkpoint?.dead_letters;
  return count ? streamLink(`${path}.dead-letters/${id}`, formatCount(count)) : "–";
}

function streamLink(path, text = path) {
  if (!session.can("read", path)) return h("span", { class: "mono" }, text);
  return h("a", { class: "mono", href: href("streams", path) }, text);
}
