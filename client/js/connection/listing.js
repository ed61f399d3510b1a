// Listings, and the live page of the newest streams.

import { sleep } from "./abort.js";
import { backoffMs } from "./backoff.js";
import { ReadError } from "./errors.js";
import { PrefixRead } from "./prefix.js";

/** @import { JobMarker } from "./job.js" */
/** @import { Multiplexer } from "./multiplexer.js" */
/** @import { PrefixEvent } from "./prefix.js" */
/** @import { Transport } from "./transport.js" */

/** The largest page of a listing that a server returns. */
const MAX_LIST_LIMIT = 1000;
/** The minimum pause between two listings of a live page. One listing covers all changes during the pause. */
const REFRESH_INTERVAL_MS = 250;

/**
 * @typedef {object} ListOptions
 * @property {boolean} [descending] Reverses the path order, which puts the newest streams first if IDs sort by time.
 * @property {string} [after] The `next` of the previous page, or the path after which to continue.
 * @property {number} [limit] The maximum size of the page, from 1 to 1,000. The default is 100.
 * @property {AbortSignal} [signal] Aborts the request.
 */

/**
 * @typedef {object} FollowNewestOptions
 * @property {number} [limit] The size of the page, from 1 to 1,000. The default is 50.
 * @property {AbortSignal} [signal] Ends the iteration.
 */

/**
 * A stream in a listing. The times are RFC 3339 strings.
 * @typedef {{path: string, contentType: string, firstOffset: string, nextOffset: string, closed: boolean,
 *   sizeBytes: number, metadata: Record<string, unknown>, metadataVersion: string, createdAt: string,
 *   lastAppendAt?: string, leaseExpired?: boolean, ttlSeconds?: number, expiresAt?: string, forkedFrom?: string,
 *   forkOffset?: string, forkCount?: number, shard?: number, jobMarker?: JobMarker}} ListedStream
 */

/**
 * One page of a listing. Only the last page lacks `next`.
 * @typedef {{streams: ListedStream[], next?: string}} Listing
 */

/**
 * Request one page of a listing.
 * @param {Transport} transport
 * @param {string} prefix
 * @param {ListOptions} [options]
 * @returns {Promise<Listing>}
 */
export async function list(transport, prefix, { descending, after = "", limit = 100, signal } = {}) {
  const query = new URLSearchParams({ prefix, after, limit: String(limit), order: descending ? "desc" : "asc" });
  const response = await transport.sendWithFailover(`?${query}`, { signal });
  if (response.ok) return response.json();
  const problem = await response.json().catch(() => null);
  throw new ReadError({ ...problem?.error, status: response.status });
}

/**
 * Yield the streams with the highest paths, and list them again whenever they change.
 *
 * An event never modifies the page; it only marks the page as stale. Listings are linearizable and run one at a time,
 * so a page is never older than the previous one. A change that a listing misses is reported after that listing has
 * started, and therefore causes another.
 * @param {Transport} transport
 * @param {ChangeTracker} changes
 * @param {number} limit
 * @param {AbortSignal} [signal]
 * @returns {AsyncGenerator<ListedStream[], void, void>}
 */
export async function* followNewest(transport, changes, limit, signal) {
  if (!Number.isInteger(limit) || limit < 1 || limit > MAX_LIST_LIMIT) {
    throw new RangeError(`limit must be an integer from 1 to ${MAX_LIST_LIMIT}, not ${limit}`);
  }
  if (signal?.aborted) return;
  const end = () => changes.end();
  signal?.addEventListener("abort", end);
  let lowestPath = "";
  let previousJson = "";
  let failures = 0;
  try {
    changes.subscribe();
    while (await changes.waitForChange(lowestPath)) {
      const page = await tryListNewest(transport, changes, limit);
      if (changes.hasEnded) break;
      if (!page) {
        changes.hasMissedChanges = true;
        await sleep(REFRESH_INTERVAL_MS + backoffMs(++failures), changes.ended).catch(() => {});
        continue;
      }
      failures = 0;
      lowestPath = page[limit - 1]?.path ?? "";
      const json = JSON.stringify(page);
      if (json !== previousJson) yield page;
      previousJson = json;
      await sleep(REFRESH_INTERVAL_MS, changes.ended).catch(() => {});
    }
    if (changes.error && !signal?.aborted) throw changes.error;
  } finally {
    signal?.removeEventListener("abort", end);
    end();
  }
}

/**
 * Return the streams with the highest paths, or undefined after a transient failure.
 * @param {Transport} transport
 * @param {ChangeTracker} changes
 * @param {number} limit
 */
async function tryListNewest(transport, changes, limit) {
  try {
    /** @type {ListedStream[]} */
    const streams = [];
    /** @type {string | undefined} */
    let after = "";
    // A page with much metadata ends early.
    while (after !== undefined && streams.length < limit) {
      const options = { descending: true, limit: limit - streams.length, signal: changes.ended };
      const page = await list(transport, changes.prefix, { ...options, after });
      streams.push(...page.streams);
      after = page.next;
    }
    return streams;
  } catch (error) {
    if (error instanceof ReadError && !transport.isTransient(error)) throw error;
    if (!changes.hasEnded) transport.onRetry(/** @type {Error} */ (error));
  }
}

/** A read of the changes under a prefix. It keeps only a summary, so a slow consumer causes no backlog. */
export class ChangeTracker extends PrefixRead {
  hasMissedChanges = false;
  /** The highest path that has changed since `waitForChange` last returned, or an empty string. */
  #highestPath = "";
  #lifetime = new AbortController();
  ended = this.#lifetime.signal;

  /**
   * @param {(entryBytes: number) => Multiplexer} getMultiplexer
   * @param {string} prefix
   */
  constructor(getMultiplexer, prefix) {
    super(getMultiplexer, prefix, "changes");
    this.prefix = prefix;
  }

  /** @param {PrefixEvent} event */
  push(event) {
    if (event.type === "listed") this.hasMissedChanges = true;
    else if (sortsBefore(this.#highestPath, event.path)) this.#highestPath = event.path;
    this.wake();
  }

  /**
   * Wait until `lowestPath` or a higher path may have changed, and clear the summary. Return false if the read ends.
   * @param {string} lowestPath
   */
  async waitForChange(lowestPath) {
    const hasChange = () => this.#highestPath !== "" && !sortsBefore(this.#highestPath, lowestPath);
    while (!this.hasEnded && !this.hasMissedChanges && !hasChange()) {
      await new Promise((resolve) => (this.wake = () => resolve(undefined)));
    }
    this.hasMissedChanges = false;
    this.#highestPath = "";
    return !this.hasEnded;
  }

  /** @param {ReadError} [error] */
  end(error) {
    super.end(error);
    this.#lifetime.abort();
  }
}

/**
 * Return whether a path sorts before another in UTF-8 byte order, as on the server. The operator `<` compares UTF-16.
 * @param {string} path
 * @param {string} other
 */
function sortsBefore(path, other) {
  let index = 0;
  while (index < path.length && path[index] === other[index]) index++;
  return (path.codePointAt(index) ?? -1) < (other.codePointAt(index) ?? -1);
}
