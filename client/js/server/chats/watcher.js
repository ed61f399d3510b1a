// The one request to the cluster that all idle polls of a handler share.
//
// It reports creations, closures, deletions and new metadata, but no appends, so each commit replaces its chat's
// metadata. An event is only a hint to read again. If one is lost, a later poll finds the change.
import { sleep } from "../../connection/abort.js";

/** @import { Cluster } from "../cluster.js" */
/** @import { Notification } from "./notification.js" */

const WATCHED_PREFIX = "tenants/";
/** After a reconnection, all polls must read again. Waking them at once would delay every other request. */
const WAKE_INTERVAL_MS = 5;

/** The watch of all tenants' chats. It is open while it has subscribers. */
export class ChatWatcher {
  #cluster;
  /** @type {Map<string, Set<Notification>>} */
  #subscribers = new Map();
  /** @type {Map<string, object>} */
  #revisions = new Map();
  /** @type {Set<Notification>} The subscribers that may have missed a change, and have not been woken yet. */
  #outdated = new Set();
  #isWaking = false;
  /** @type {AbortController | undefined} */
  #watch;

  /** @param {Cluster} cluster */
  constructor(cluster) {
    this.#cluster = cluster;
  }

  /**
   * Report the changes from now on, and return a function that ends the subscription.
   * @param {string} key The path of a chat, or the prefix of a tenant's chats.
   * @param {Notification} notification
   */
  subscribe(key, notification) {
    const subscribers = this.#subscribers.get(key) ?? new Set();
    subscribers.add(notification);
    this.#subscribers.set(key, subscribers);
    if (!this.#watch) this.#run();
    return () => {
      subscribers.delete(notification);
      this.#outdated.delete(notification);
      if (subscribers.size > 0) return;
      this.#subscribers.delete(key);
      this.#revisions.delete(key);
      if (this.#subscribers.size === 0) this.close();
    };
  }

  /**
   * Return the same object until a key may have changed. Without a subscriber, it always may have.
   * @param {string} key
   */
  getRevision(key) {
    const revision = this.#revisions.get(key) ?? {};
    if (this.#subscribers.has(key)) this.#revisions.set(key, revision);
    return revision;
  }

  /** End the watch. */
  close() {
    this.#watch?.abort();
    this.#watch = undefined;
  }

  async #run() {
    this.#watch = new AbortController();
    const { signal } = this.#watch;
    const onRetry = (/** @type {Error} */ error) => console.warn(`retrying the watch of the chats: ${error.message}`);
    try {
      for await (const event of this.#cluster
        .connect({ onRetry })
        .follow(WATCHED_PREFIX, { include: "changes", signal })) {
        if (event.type === "listed") this.#wakeAll();
        else this.#reportChange(event.path);
      }
    } catch (cause) {
      if (signal.aborted) return;
      this.#watch = undefined;
      const error = new Error(`cannot watch the streams under ${WATCHED_PREFIX}: ${cause}`, { cause });
      for (const notification of this.#allSubscribers()) notification.notify(error);
    }
  }

  /** @param {string} path */
  #reportChange(path) {
    const [chatPath] = path.split("/-/");
    const listPrefix = chatPath.slice(0, chatPath.lastIndexOf("/") + 1);
    for (const key of [chatPath, listPrefix]) {
      this.#revisions.delete(key);
      for (const notification of this.#subscribers.get(key) ?? []) notification.notify();
    }
  }

  async #wakeAll() {
    this.#revisions.clear();
    for (const notification of this.#allSubscribers()) this.#outdated.add(notification);
    if (this.#isWaking) return;
    this.#isWaking = true;
    for (const notification of this.#outdated) {
      this.#outdated.delete(notification);
      notification.notify();
      await sleep(WAKE_INTERVAL_MS);
    }
    this.#isWaking = false;
  }

  *#allSubscribers() {
    for (const subscribers of this.#subscribers.values()) yield* subscribers;
  }
}
