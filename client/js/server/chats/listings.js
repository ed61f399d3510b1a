// The listings that the sidebars of a tenant share. A process runs at most one at a time for each tenant.
//
// A request receives only a listing that began after it arrived. An earlier one can only keep a poll waiting, and only
// while it is recent and the watch has reported no change. A listing belongs to no request, so neither a user's limit
// nor a disconnect ends it.
import { encodeUtf8 } from "../encoding.js";
import { digest } from "./store.js";

/** @import { ChatSummary } from "../../chat-list.js" */

/** The time for which a listing can keep polls waiting. It bounds the delay of a change that the watch has missed. */
const MAX_AGE_MS = 30_000;

/**
 * The version of a tenant's list, and the body of the response that carries it.
 * @typedef {{version: string, body: Uint8Array<ArrayBuffer>}} ChatList
 */

/**
 * @typedef {object} ListingSource
 * @property {(tenant: string) => Promise<ChatSummary[]>} listChats
 * @property {(tenant: string) => object} getRevision Returns the watcher's revision of a tenant's chats.
 * @property {(work: Promise<unknown>) => void} keepAlive Keeps a serverless host from ending work with its request.
 */

/** The queued, running and kept listings of all tenants. */
export class SharedListings {
  /** The number of listings that have begun. */
  startedCount = 0;
  #source;
  /** @type {Map<string, Promise<ChatList>>} */
  #queued = new Map();
  /** @type {Map<string, Promise<ChatList>>} */
  #running = new Map();
  /**
   * The newest listing that began in each revision. It may still be running.
   * @type {WeakMap<object, {number: number, startedAtMs: number, result: Promise<ChatList>}>}
   */
  #kept = new WeakMap();

  /** @param {ListingSource} source */
  constructor(source) {
    this.#source = source;
  }

  /**
   * Return the result of the next listing that begins.
   * @param {string} tenant
   */
  read(tenant) {
    let result = this.#queued.get(tenant);
    if (!result) {
      result = this.#run(tenant);
      this.#queued.set(tenant, result);
      this.#source.keepAlive(result.catch(() => {}));
    }
    return result;
  }

  /**
   * Return the list for a poll, or undefined if it still has this version.
   * @param {string} tenant The poll must be subscribed to the prefix of this tenant's chats.
   * @param {string} version The version that the page has.
   * @param {number} countAtArrival The value of `startedCount` when the poll arrived.
   */
  async readChanged(tenant, version, countAtArrival) {
    let kept = this.#findKept(tenant);
    if (kept && kept.number <= countAtArrival) {
      if ((await kept.result).version === version) return undefined;
      kept = this.#findKept(tenant);
    }
    const list = kept && kept.number > countAtArrival ? await kept.result : await this.read(tenant);
    return list.version === version ? undefined : list;
  }

  /** @param {string} tenant */
  #findKept(tenant) {
    const kept = this.#kept.get(this.#source.getRevision(tenant));
    return kept && performance.now() - kept.startedAtMs < MAX_AGE_MS ? kept : undefined;
  }

  /** @param {string} tenant */
  async #run(tenant) {
    await Promise.allSettled([this.#running.get(tenant)]);
    this.#queued.delete(tenant);
    const revision = this.#source.getRevision(tenant);
    const result = this.#source.listChats(tenant).then(encode);
    this.startedCount++;
    this.#kept.set(revision, { number: this.startedCount, startedAtMs: performance.now(), result });
    this.#running.set(tenant, result);
    try {
      return await result;
    } catch (error) {
      this.#kept.delete(revision);
      throw error;
    } finally {
      this.#running.delete(tenant);
    }
  }
}

/**
 * @param {ChatSummary[]} summaries
 * @returns {Promise<ChatList>}
 */
async function encode(summaries) {
  const chats = JSON.stringify(summaries);
  const version = await digest(chats);
  return { version, body: encodeUtf8(`{"chats":${chats},"version":"${version}"}`) };
}
