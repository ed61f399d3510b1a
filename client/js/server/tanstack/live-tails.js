// The newest events of the chats that are being answered. One live read serves all polls of a chat, so that a poll
// sends no request to the cluster.
import { ReadError } from "../../connection/errors.js";
import { Notification } from "../chats/notification.js";

/** @import { ChatStore, MeteredChat } from "../chats/store.js" */
/** @import { Event } from "./events.js" */

/** @typedef {{events: Event[], nextOffset: string}} EventPage */

/** How long a live read stays open for a page's next poll. */
const LINGER_MS = 1000;
/** The limit on the buffered JSON of one chat, in characters. Older and larger stream pages come from the cluster. */
const MAX_BUFFERED_LENGTH = 32 * 1024;

/**
 * Read a chat's events up to its tail.
 * @param {ChatStore} store
 * @param {MeteredChat} chat
 * @param {string} offset
 * @param {AbortSignal} signal
 * @returns {Promise<EventPage>}
 */
export async function readEvents(store, chat, offset, signal) {
  const streamPages = [];
  let nextOffset = offset;
  for await (const streamPage of store.readPages(chat, chat.path, offset, signal)) {
    streamPages.push(streamPage.items);
    nextOffset = streamPage.nextOffset;
  }
  return { events: streamPages.flat(), nextOffset };
}

/** The live reads of one handler. */
export class LiveTails {
  #store;
  /** @type {Map<string, Set<LiveTail>>} */
  #tails = new Map();

  /** @param {ChatStore} store */
  constructor(store) {
    this.#store = store;
  }

  /**
   * Wait for the events after an offset.
   * @param {MeteredChat} chat
   * @param {string} offset
   * @param {AbortSignal} signal
   * @returns {Promise<EventPage>}
   */
  async read(chat, offset, signal) {
    // The owner must not depend on a read that is charged to visitors.
    const key = JSON.stringify([chat.path, chat.isShared]);
    for (;;) {
      if (!this.#findTail(key, offset)) {
        const streamPage = await readEvents(this.#store, chat, offset, signal);
        if (streamPage.events.length > 0) return streamPage;
        offset = streamPage.nextOffset;
      }
      const tail = this.#findTail(key, offset) ?? this.#openTail(key, chat, offset);
      chat.meter.markWaiting();
      const streamPage = await tail.read(offset, signal);
      if (streamPage.events.length > 0) return streamPage;
      await chat.meter.throttle();
    }
  }

  /**
   * Return the oldest live read that has an offset. The others then lose their polls, and end.
   * @param {string} key
   * @param {string} offset
   */
  #findTail(key, offset) {
    return [...(this.#tails.get(key) ?? [])].find((tail) => tail.has(offset));
  }

  /**
   * @param {string} key
   * @param {MeteredChat} chat
   * @param {string} offset
   */
  #openTail(key, chat, offset) {
    const tails = this.#tails.get(key) ?? new Set();
    const tail = new LiveTail(offset, () => {
      tails.delete(tail);
      if (tails.size === 0) this.#tails.delete(key);
    });
    tails.add(tail);
    this.#tails.set(key, tails);
    // A waiting poll does not count, so this bounds the user's live reads.
    chat.meter.countAsOpen(tail.follow(this.#store, chat));
    return tail;
  }
}

/** One live read, and its recent stream pages. */
class LiveTail {
  #nextOffset;
  /** @type {Map<string, EventPage & {length: number}>} By start offset, oldest first. */
  #streamPages = new Map();
  #bufferedLength = 0;
  /** @type {Set<Notification>} */
  #waiters = new Set();
  #reading = new AbortController();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #lingerTimer;

  /**
   * @param {string} offset
   * @param {() => void} onEnd
   */
  constructor(offset, onEnd) {
    this.#nextOffset = offset;
    this.#reading.signal.addEventListener("abort", onEnd);
  }

  /** @param {string} offset */
  has(offset) {
    return offset === this.#nextOffset || this.#streamPages.has(offset);
  }

  /**
   * Wait for the events after an offset. There are none if the caller must read them from the cluster instead.
   * @param {string} offset
   * @param {AbortSignal} signal
   * @returns {Promise<EventPage>}
   */
  async read(offset, signal) {
    const notification = new Notification();
    this.#waiters.add(notification);
    clearTimeout(this.#lingerTimer);
    try {
      if (offset === this.#nextOffset) await notification.wait(signal);
    } finally {
      this.#waiters.delete(notification);
      if (this.#waiters.size === 0) this.#lingerTimer = setTimeout(() => this.#end(), LINGER_MS);
    }
    const events = [];
    let streamPage = this.#streamPages.get(offset);
    while (streamPage) {
      events.push(...streamPage.events);
      streamPage = this.#streamPages.get(streamPage.nextOffset);
    }
    return { events, nextOffset: this.#nextOffset };
  }

  /**
   * @param {ChatStore} store
   * @param {MeteredChat} chat
   */
  async follow(store, chat) {
    try {
      for await (const streamPage of store.follow(chat, chat.path, this.#nextOffset, this.#reading.signal)) {
        this.#add(streamPage.items, streamPage.nextOffset);
      }
    } catch (error) {
      // A plain read tells a deletion from a compaction.
      const isGone = error instanceof ReadError && [404, 410].includes(error.status);
      this.#end(isGone ? undefined : error);
    }
  }

  /** @param {unknown} [error] */
  #end(error) {
    if (this.#reading.signal.aborted) return;
    this.#reading.abort();
    for (const notification of this.#waiters) notification.notify(error);
  }

  /**
   * @param {Event[]} events
   * @param {string} nextOffset
   */
  #add(events, nextOffset) {
    const { length } = JSON.stringify(events);
    this.#streamPages.set(this.#nextOffset, { events, nextOffset, length });
    this.#bufferedLength += length;
    this.#nextOffset = nextOffset;
    for (const [offset, streamPage] of this.#streamPages) {
      if (this.#bufferedLength <= MAX_BUFFERED_LENGTH) break;
      this.#streamPages.delete(offset);
      this.#bufferedLength -= streamPage.length;
    }
    for (const notification of this.#waiters) notification.notify();
  }
}
