/** Pages of the stream list, either flat or grouped into folders. */

import { listStreams } from "./operations.js";

const PAGE_SIZE = 50;
/** Each large folder costs one request, because the server cannot group paths. A page ends early at this limit. */
const MAX_REQUESTS_PER_PAGE = 20;
const LAST_CHARACTER = "\u{10FFFF}";

/** @typedef {import("./operations.js").Stream | {path: string, isFolder: true}} Entry */

/**
 * Fetch one page of entries. The cost does not depend on the number of streams on the server.
 * @param {{prefix: string, after: string, isGrouped: boolean}} position
 * @param {AbortSignal} signal
 * @returns {Promise<{entries: Entry[], next?: string}>} `next` is the `after` of the next page, if there is one.
 */
export async function fetchPage({ prefix, after, isGrouped }, signal) {
  const entries = [];
  let cursor = after;
  for (let count = 0; count < MAX_REQUESTS_PER_PAGE; count++) {
    // The extra row shows whether a next page exists.
    const listing = await listStreams({ prefix, after: cursor, limit: PAGE_SIZE + 1 }, signal);
    for (const stream of listing.streams) {
      const folder = isGrouped ? findFolder(stream.path, prefix) : null;
      if (folder === null || folder !== entries.at(-1)?.path) {
        if (entries.length === PAGE_SIZE) return { entries, next: cursor };
        entries.push(folder === null ? stream : { path: folder, isFolder: true });
      }
      cursor = folder === null ? stream.path : skipFolder(folder, stream.path);
    }
    if (listing.next === undefined) return { entries };
  }
  return { entries, next: cursor };
}

/** Return the path up to its first slash after the prefix, or null if it has none. */
function findFolder(path, prefix) {
  const slash = path.indexOf("/", prefix.length);
  return slash < 0 ? null : path.slice(0, slash + 1);
}

/** Return a cursor after the folder's streams that never sorts before `path`, so that paging always advances. */
function skipFolder(folder, path) {
  const end = folder + LAST_CHARACTER;
  return path.startsWith(end) ? path : end;
}
