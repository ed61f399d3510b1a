/** The dialog that shows the usage of a prefix, and deletes its streams. */

import { confirmAction, openDialog } from "../../components/dialog.js";
import { banner } from "../../components/states.js";
import { table } from "../../components/table.js";
import { backOff, getJson } from "../../lib/api.js";
import { h, replace } from "../../lib/dom.js";
import { formatBytes, formatCount } from "../../lib/format.js";
import { session } from "../../lib/session.js";

const MAX_ROWS = 10;
const COLUMNS = [
  { header: "Largest prefixes", cell: (group) => group.prefix || "/", class: "mono" },
  { header: "Streams", cell: (group) => formatCount(group.streams), align: "end" },
  { header: "Size", cell: (group) => formatBytes(group.sizeBytes), align: "end" },
];

/** Measure a prefix, which is empty or ends with a slash, and offer to delete its streams. */
export async function openUsageDialog(prefix, signal) {
  const name = prefix || "all streams";
  const status = h("div", { role: "status" }, "Measuring…");
  const largest = table({ label: "Usage", columns: COLUMNS });
  const measuring = new AbortController();
  scan("GET", { prefix }, measuring.signal, (total, groups, isDone) => {
    replace(status, `${isDone ? "Total" : "Measuring"}: ${total}`);
    largest.setRows(groups.sort((a, b) => b.sizeBytes - a.sizeBytes).slice(0, MAX_ROWS));
  }).catch((error) => measuring.signal.aborted || replace(status, banner("danger", `Incomplete: ${error.message}`)));

  const submitLabel = session.can("delete", prefix) ? "Delete these streams…" : undefined;
  if (await openDialog({ title: `Usage of ${name}`, body: [status, largest.element], submitLabel, isDanger: true })) {
    await confirmAction({
      title: `Delete ${name}`,
      message: [h("p", "This cannot be undone. Forks under other prefixes keep the data that they inherit."), status],
      confirmLabel: "Delete streams",
      typeToConfirm: name,
      onConfirm() {
        measuring.abort();
        return scan("DELETE", prefix ? { prefix } : { all: true }, signal, (sum) => replace(status, `Deleted: ${sum}`));
      },
    });
  }
  measuring.abort();
}

/** Request all pages. After each one, pass the text of the total and the groups so far to `onProgress`. */
async function scan(method, query, signal, onProgress) {
  const groups = new Map();
  const total = { streams: 0, sizeBytes: 0 };
  let after = "";
  while (after !== undefined) {
    const page = await fetchPage({ method, query: { ...query, after }, signal });
    for (const { prefix, streams, sizeBytes } of page.groups) {
      if (!groups.has(prefix)) groups.set(prefix, { prefix, streams: 0, sizeBytes: 0 });
      for (const sum of [total, groups.get(prefix)]) {
        sum.streams += streams;
        sum.sizeBytes += sizeBytes;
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
