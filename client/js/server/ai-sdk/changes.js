// The check with which an idle page's poll learns whether its chat has changed.
import { ignoreMissing } from "../chats/errors.js";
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
  /** @type {Map<string, Tail>} An LRU cache by path. A stream that is created again never repeats an offset. */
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
      const { newestId, retainedIds } = await this.#findTail(chat, nextOffset, signal);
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
   * @param {Chat} chat
   * @param {string} offset
   * @param {AbortSignal} signal
   */
  async #findTail(chat, offset, signal) {
    let tail = this.#tails.get(chat.path);
    if (tail?.offset !== offset) {
      const page = await this.#store.read(chat, chat.path, { tail: "1" }, signal);
      const record = page.items.at(-1);
      tail = { offset: page.nextOffset, newestId: record?.responseId ?? "", retainedIds: record?.retained ?? [] };
    }
    this.#tails.delete(chat.path);
    this.#tails.set(chat.path, tail);
    if (this.#tails.size > MAX_CACHED_TAILS) {
      const [oldestPath] = this.#tails.keys();
      this.#tails.delete(oldestPath);
    }
    return tail;
  }
}
