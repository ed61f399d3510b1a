/** The labels that the stream list and the stream page share. */

import { getJob } from "../../../durable-streams.js";
import { badge } from "../../components/page.js";
import { formatDuration } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { session } from "../../lib/session.js";

/** @type {Record<string, import("../../components/page.js").Tone>} */
const JOB_TONES = { running: "accent", interrupted: "warning", completed: "success", failed: "danger" };

/**
 * Return the badges for a stream's state.
 * @param {import("./operations.js").Stream} stream
 */
export function stateBadges(stream) {
  const job = stream.jobMarker && getJob(stream);
  return [
    job && badge(`Job ${job.status}`, JOB_TONES[job.status] ?? "neutral"),
    stream.closed ? badge("Closed", "neutral") : badge("Open", "success"),
    stream.leaseExpired && badge("Lease expired", "warning"),
    stream.forkOffset && badge("Fork", "accent"),
    stream.ttlSeconds !== undefined && badge(`TTL ${formatDuration(stream.ttlSeconds * 1000)}`, "neutral"),
    stream.expiresAt && badge("Expires", "neutral"),
  ].filter((element) => element instanceof Node);
}

/** Return the breadcrumbs of a path: the root, and each enclosing folder that the session may list. */
export function folderBreadcrumbs(path) {
  const breadcrumbs = [{ label: "Streams", href: href("streams") }];
  let listed = "";
  let prefix = "";
  for (const segment of path.split("/").slice(0, -1)) {
    prefix += `${segment}/`;
    if (!session.canList(prefix)) continue;
    breadcrumbs.push({ label: prefix.slice(listed.length, -1), href: href("streams", "", { prefix }) });
    listed = prefix;
  }
  return breadcrumbs;
}
