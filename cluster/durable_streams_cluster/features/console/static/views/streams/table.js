/** The table of the stream list. */

import { icon } from "../../components/icon.js";
import { pathLabel } from "../../components/path.js";
import { table } from "../../components/table.js";
import { h } from "../../lib/dom.js";
import { formatBytes, formatRelativeTime, formatTime } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { stateBadges } from "./labels.js";

const MAX_METADATA_CHARS = 120;

/** Return a table for the entries of `fetchPage`. */
export function streamTable() {
  const streamColumn = (header, cell, options) => ({
    header,
    cell: (entry) => (entry.isFolder ? null : cell(entry)),
    ...options,
  });
  return table({
    label: "Streams",
    rowKey: (entry) => entry.path,
    rowHref: entryHref,
    columns: [
      { header: "Path", cell: pathCell, class: "streams-path" },
      streamColumn("State", (stream) => h("span", { class: "streams-badges" }, stateBadges(stream))),
      streamColumn("Content type", (stream) => clipped(stream.contentType), { class: "streams-type" }),
      streamColumn("Metadata", (stream) => clipped(summarize(stream.metadata)), { class: "streams-metadata" }),
      streamColumn("Size", (stream) => formatBytes(stream.sizeBytes), { align: "end" }),
      streamColumn("Last append", lastAppendCell, { align: "end" }),
    ],
  });
}

function entryHref({ path, isFolder }) {
  return isFolder ? href("streams", "", { prefix: path, view: "folders" }) : href("streams", path);
}

function pathCell({ path, isFolder }) {
  return h(
    "a",
    { class: "streams-name", href: entryHref({ path, isFolder }), "aria-label": path },
    icon(isFolder ? "folder" : "streams"),
    pathLabel(path),
  );
}

function clipped(text) {
  return text && h("span", { class: "streams-clipped muted truncate", title: text }, text);
}

/** Return the metadata as one line. The title comes first, so that it is cut off last. */
function summarize(metadata) {
  const ordered = "title" in metadata ? { title: metadata.title, ...metadata } : metadata;
  const fields = Object.entries(ordered).map(
    ([key, value]) => `${key}: ${typeof value === "string" ? value : JSON.stringify(value)}`,
  );
  return fields.join(", ").slice(0, MAX_METADATA_CHARS);
}

function lastAppendCell({ lastAppendAt }) {
  if (!lastAppendAt) return h("span", { class: "muted" }, "Never");
  return h("time", { datetime: lastAppendAt, title: formatTime(lastAppendAt) }, formatRelativeTime(lastAppendAt));
}
