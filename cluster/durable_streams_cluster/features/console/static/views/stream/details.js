/** The details panel: a stream's properties, metadata and fork lineage. */

import { getJob } from "../../../durable-streams.js";
import { codeBlock } from "../../components/copy.js";
import { card, properties } from "../../components/page.js";
import { h, replace } from "../../lib/dom.js";
import { formatBytes, formatDuration, formatTime } from "../../lib/format.js";
import { lineageList } from "./lineage.js";

/** @typedef {import("../streams/operations.js").Stream} Stream */

/**
 * Return a container that rebuilds its content only when the value changes, which preserves focus and selection.
 * @template T
 * @param {(value: T) => Node | false} build
 * @returns {{element: HTMLElement, update: (value: T) => void}}
 */
export function region(build) {
  const element = h("div", { class: "stream-region" });
  let shown;
  function update(value) {
    const current = JSON.stringify(value);
    if (current !== shown) replace(element, build(value));
    shown = current;
  }
  return { element, update };
}

/**
 * Return the details panel.
 * @param {import("./lineage.js").Ancestor[]} ancestors
 * @returns {{element: HTMLElement, update: (stream: Stream) => void}}
 */
export function detailsPanel(ancestors) {
  const facts = region((stream) => card({ title: "Details" }, properties(listProperties(stream))));
  const metadata = region((json) =>
    card(
      { title: "Metadata" },
      json === "{}" ? h("p", { class: "muted" }, "None") : codeBlock(indentJson(json), { label: "metadata" }),
    ),
  );
  const lineage = region(
    (forkCount) =>
      (ancestors.length > 0 || forkCount > 0) && card({ title: "Fork lineage" }, lineageList(ancestors, forkCount)),
  );
  return {
    element: h(
      "section",
      { class: "stream-details", "aria-label": "Stream details", tabindex: 0 },
      facts.element,
      metadata.element,
      lineage.element,
    ),
    update(stream) {
      facts.update(stream);
      metadata.update(stream.metadataJson);
      lineage.update(stream.forkCount ?? 0);
    },
  };
}

function listProperties(stream) {
  const isListed = stream.createdAt !== undefined;
  const isTrimmed = /[1-9]/.test(stream.firstOffset ?? "");
  const leaseDuration = stream.leaseSeconds && formatDuration(stream.leaseSeconds * 1000);
  const job = stream.jobMarker && getJob(stream);
  return [
    job && ["Job", `Attempt ${job.attempt}, ${job.status}${job.reason ? `: ${job.reason}` : ""}`],
    ["Content type", stream.contentType],
    stream.shard !== undefined && ["Shard", String(stream.shard)],
    isListed && ["Size", formatBytes(stream.sizeBytes)],
    isListed && ["Created", formatTime(stream.createdAt)],
    isListed && ["Last append", stream.lastAppendAt ? formatTime(stream.lastAppendAt) : "Never"],
    ["Expires", describeExpiry(stream)],
    leaseDuration && ["Writer lease", `Closes after ${leaseDuration} without renewal`],
    stream.leaseExpired && ["Writer lease", "Expired, which closed the stream"],
    isTrimmed && ["First offset", offsetLabel(stream.firstOffset)],
    ["Tail offset", offsetLabel(stream.nextOffset)],
  ];
}

function offsetLabel(offset) {
  const [generation, position] = offset.split("_");
  return h("span", { class: "stream-offset" }, `${generation}_`, h("wbr"), position);
}

function describeExpiry({ ttlSeconds, expiresAt }) {
  if (ttlSeconds === undefined) return expiresAt ? formatTime(expiresAt) : "Never";
  return `After ${formatDuration(ttlSeconds * 1000)} without a read or an append. This page reads the stream.`;
}

/** Indent JSON text. Numbers keep their digits in browsers that have `JSON.rawJSON`. */
function indentJson(json) {
  const keepDigits = (_key, value, context) =>
    typeof value === "number" && JSON.rawJSON ? JSON.rawJSON(context.source) : value;
  return JSON.stringify(JSON.parse(json, keepDigits), null, 2);
}
