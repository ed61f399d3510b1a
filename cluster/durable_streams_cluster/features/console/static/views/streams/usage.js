/** The dialogs that show the usage of a prefix, and that delete its streams. */

import { confirmAction, openDialog } from "../../components/dialog.js";
import { banner } from "../../components/states.js";
import { table } from "../../components/table.js";
import { backOff, getJson } from "../../lib/api.js";
import { h, replace } from "../../lib/dom.js";
import { formatBytes, formatCount } from "../../lib/format.js";
import { session } from "../../lib/session.js";

const ALL_TENANTS = "tenants/";
const MAX_ROWS = 10;
/** @type {import("../../components/table.js").Column[]} */
const COLUMNS = [
  { header: "Largest prefixes", cell: (group) => group.prefix || "/", class: "mono" },
  { header: "Streams", cell: (group) => formatCount(group.streams), align: "end" },
  { header: "Size", cell: (group) => formatBytes(group.sizeBytes), align: "end" },
];

/** Measure a prefix, which is empty or ends with a slash. */
export async function openUsageDialog(prefix) {
  const largest = table({ label: "Usage", columns: COLUMNS });
  const { status, stop } = measure(prefix, (groups) => {
    largest.setRows(groups.sort((a, b) => b.sizeBytes - a.sizeBytes).slice(0, MAX_ROWS));
  });
  await openDialog({ title: `Usage of ${prefix || "all streams"}`, body: [status, largest.element] });
  stop();
}

/** Return whether the console offers to delete a prefix. Only the CLI and the SDKs delete all streams or tenants. */
export function isDeletable(prefix) {
  return prefix.endsWith("/") && prefix !== ALL_TENANTS && session.canList(prefix) && session.can("delete", prefix);
}

/** Show how many streams a prefix has, and delete them after a confirmation. */
export async function openDeleteDialog(prefix) {
  const { status, stop } = measure(prefix);
  await confirmAction({
    title: `Delete ${prefix}`,
    message: [h("p", "This cannot be undone. Forks under other prefixes keep the data that they inherit."), status],
    confirmLabel: "Delete streams",
    typeToConfirm: prefix,
    onConfirm(_values, signal) {
      stop();
      return scan("DELETE", prefix, signal, (total) => replace(status, `Deleted: ${total}`));
    },
  });
  stop();
}

/** Start to measure a prefix. Return the element that shows the total, and a function that stops the measurement. */
function measure(prefix, onGroups) {
  const status = h("div", { role: "status" }, "Measuring…");
  const controller = new AbortController();
  scan("GET", prefix, controller.signal, (total, groups, isDone) => {
    replace(status, `${isDone ? "Total" : "Measuring"}: ${total}`);
    onGroups?.(groups);
  }).catch((error) => {
    if (!controller.signal.aborted) replace(status, banner("danger", `Incomplete: ${error.message}`));
  });
  return { status, stop: () => controller.abort() };
}

/** Request all pages. After each one, pass the text of the total and the groups so far to `onProgress`. */
async function scan(method, prefix, signal, onProgress) {
  const groups = new Map();
  const total = { streams: 0, sizeBytes: 0 };
  let after = "";
  while (after !== undefined) {
    const page = await fetchPage({ method, query: { prefix, after }, signal });
    for (const group of page.groups) {
      if (!groups.has(group.prefix)) groups.set(group.prefix, { prefix: group.prefix, streams: 0, sizeBytes: 0 });
      for (const sum of [total, groups.get(group.prefix)]) {
        sum.streams += group.streams;
        sum.sizeBytes += group.sizeBytes;
      }
    }
    after = page.next;
    const text = `${formatCount(total.streams)} stream${total.streams === 1 ? "" : "s"}`;
    onProgress(`${text}, ${formatBytes(total.sizeBytes)}`, [...groups.values()], after === undefined);
  }
}

function fetchPage(options) {
  return getJson("v1/stream/__ds/prefix", options).catch(async (error) => {
    if (error.status !== 429) throw error;
    await backOff(error, 0, options.signal);
    return fetchPage(options);
  });
}
