/** The fork lineage of a stream. */

import { h } from "../../lib/dom.js";
import { formatCount } from "../../lib/format.js";
import { href } from "../../lib/router.js";
import { findListedStream } from "../streams/operations.js";

const MAX_ANCESTORS = 8;

/** @typedef {{path?: string, note?: string, forkOffset?: string}} Ancestor */

/**
 * Fetch the chain of sources from which a stream descends, oldest first.
 * @param {import("../streams/operations.js").Stream} stream
 * @param {AbortSignal} signal
 * @returns {Promise<Ancestor[]>} An ancestor with a `note` ends the chain and has no page.
 */
export async function fetchAncestors(stream, signal) {
  const ancestors = [];
  let child = stream;
  while (child.forkOffset) {
    const { forkedFrom: path, forkOffset } = child;
    if (ancestors.length === MAX_ANCESTORS) return [{ note: "Earlier sources" }, ...ancestors];
    if (path === undefined) return [{ note: "A stream that your token cannot list", forkOffset }, ...ancestors];
    const source = await findListedStream(path, signal);
    if (source === null) return [{ note: `${path} (deleted)`, forkOffset }, ...ancestors];
    ancestors.unshift({ path, forkOffset });
    child = source;
  }
  return ancestors;
}

/**
 * Return the list that leads from the oldest ancestor to the stream and its forks.
 * @param {Ancestor[]} ancestors
 * @param {number} forkCount
 */
export function lineageList(ancestors, forkCount) {
  return h(
    "ol",
    { class: "stream-lineage" },
    ancestors.map(({ path, note, forkOffset }) =>
      h(
        "li",
        note ? h("span", { class: "muted" }, note) : h("a", { class: "mono", href: href("streams", path) }, path),
        forkOffset && h("span", { class: "stream-offset muted", title: "Fork offset" }, forkOffset),
      ),
    ),
    h("li", { "aria-current": "true" }, "This stream"),
    forkCount > 0 && h("li", `${formatCount(forkCount)} direct ${forkCount === 1 ? "fork" : "forks"}`),
  );
}
