// The check with which an idle page's poll learns whether its chat has changed.
import { ignoreMissing } from "../chats/errors.js";
import { requireSupportedFormat } from "../chats/format-version.js";
import { childPath } from "../chats/store.js";

/** @import { Chat, ChatStore } from "../chats/store.js" */

/**
 * The end of a chat's log, and the IDs in its last record. An empty log has an empty `newestId`.
 * @typedef {{offset: string, newestId: string, retainedIds: string[]}} Tail
 */

const MAX_CACHED_TAILS = 20_000;

/** A record can take megabytes, so its IDs are cached. An unchanged chat without a TTL costs one HEAD request. */
export class ChangeChecker {
  #store;
  /** @type {Map<string, {offset: string, tail: Promise<Tail>}>} An LRU cache. */
  #tails = new Map();

  /** @param {ChatStore} store */
  constructor(store) {
    this.#store = store;
  }

  /**
   * Renew a chat's TTL, and return the ID of its newest response or update. That of a missing chat is empty.
   * @param {Chat} chat
   * @param {AbortSignal} signal
   */
  async readNewestId(chat, signal) {
    const store = this.#store;
    try {
      const { nextOffset, ttlSeconds } = await store.describe(chat, signal);
      const { newestId, retainedIds } = await this.#findTail(chat, nextOffset);
      if (!ttlSeconds) return newestId;
      // The log must not outlive its responses.
      for (const id of newestId ? [newestId, ...retainedIds] : []) {
        await store.read(chat, childPath(chat, id), { offset: "now" }, signal).catch(ignoreMissing);
      }
      await store.read(chat, chat.path, { offset: "now" }, signal);
      return newestId;
    } catch (error) {
      ignoreMissing(error);
      return "";
    }
  }

  /**
   * Return a tail that is at least as new as an offset. Concurrent polls share one read.
   * @param {Chat} chat
   * @param {string} offset
   */
  #findTail(chat, offset) {
    // The owner must not depend on a read that is charged to visitors.
    const key = JSON.stringify([chat.path, chat.isShared]);
    let entry = this.#tails.get(key);
    const isCached = entry?.offset === offset;
    if (!entry || !isCached) {
      entry = { offset, tail: this.#readTail(chat) };
      const evict = () => this.#tails.delete(key);
      // The log can grow before the read, and all empty streams have the same offset.
      entry.tail.then((tail) => {
        if (tail.offset !== offset) evict();
      }, evict);
    }
    this.#tails.delete(key);
    this.#tails.set(key, entry);
    if (this.#tails.size > MAX_CACHED_TAILS) {
      const [oldestKey] = this.#tails.keys();
      this.#tails.delete(oldestKey);
    }
    // Another user's read can fail because of that user's limits.
    return isCached ? entry.tail.catch(() => this.#readTail(chat)) : entry.tail;
  }

  /**
   * @param {Chat} chat
   * @returns {Promise<Tail>}
   */
  async #readTail(chat) {
    const streamPage = await this.#store.read(chat, chat.path, { tail: "1" });
    const record = streamPage.items.at(-1);
    if (record) requireSupportedFormat(record);
    return { offset: streamPage.nextOffset, newestId: record?.responseId ?? "", retainedIds: record?.retained ?? [] };
  }
}
