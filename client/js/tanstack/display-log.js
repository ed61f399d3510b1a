// The record of what a page has shown, from which a request gets its proof for each removal.
//
// TanStack AI collects the messages of a request, awaits `onResponse`, and only then calls the connection. A message that
// arrives in between is absent from the request, although the user has not removed it. Each entry therefore has a time.
// Only entries from that interval are ignored, so a change of the clock at any other moment has no effect.
import { listShown, MESSAGE_START_TYPES } from "./events.js";

/** @import { ChatEvent, Message } from "./events.js" */

/**
 * A version of the conversation that the page has shown.
 * @typedef {object} View
 * @property {number} shownAtMs
 * @property {string} responseId The latest response in it.
 * @property {Set<string>} refusedIds The messages of the requests from this view that the backend has refused.
 * @property {{sentIds: string[], removedIds: string[]}} [failedRemoval] The latest request from this view that was to
 *   remove stored messages, such as an edit or a regeneration, and has failed for a temporary reason.
 */

export class DisplayLog {
  /** @type {View[]} */
  #views = [{ shownAtMs: 0, responseId: "", refusedIds: new Set() }];
  /** @type {Map<string, number>} The time since which the page has had each message, unless its user has removed it. */
  #shownAtMsById = new Map();
  /** @type {Set<string>} The messages that a snapshot or a new subscription has taken off the page. */
  #displacedIds;
  #snapshotAtMs = 0;

  /** @param {DisplayLog} [previous] The log of the previous subscription. */
  constructor(previous) {
    this.#displacedIds = new Set(previous ? [...previous.#displacedIds, ...previous.#shownAtMsById.keys()] : []);
  }

  get hasHistory() {
    return this.#snapshotAtMs > 0;
  }

  /** @param {string} messageId */
  has(messageId) {
    return this.#shownAtMsById.has(messageId);
  }

  /** @param {string} messageId */
  wasShown(messageId) {
    return this.has(messageId) || this.#displacedIds.has(messageId);
  }

  /** @param {string} responseId */
  addView(responseId) {
    this.#views.push({ shownAtMs: Date.now(), responseId, refusedIds: new Set() });
  }

  /**
   * Forget the messages that an event takes off the page, so that they do not count as removed by the user.
   * @param {ChatEvent} event An event that the page is about to apply.
   */
  prepare({ type, messages = [] }) {
    if (type !== "MESSAGES_SNAPSHOT") return;
    const ids = new Set(listShown(messages).map(({ id }) => id));
    for (const id of this.#shownAtMsById.keys()) {
      if (ids.has(id)) continue;
      this.#shownAtMsById.delete(id);
      this.#displacedIds.add(id);
    }
  }

  /** @param {ChatEvent} event An event that the page has applied. */
  observe({ type, messages = [], messageId, parentMessageId }) {
    const nowMs = Date.now();
    if (type === "MESSAGES_SNAPSHOT") {
      this.#shownAtMsById = new Map(listShown(messages).map(({ id }) => [id, this.#shownAtMsById.get(id) ?? nowMs]));
      this.#snapshotAtMs = nowMs;
    } else if (MESSAGE_START_TYPES.includes(type) || type === "TEXT_MESSAGE_CONTENT") {
      const id = parentMessageId ?? messageId;
      if (id && !this.#shownAtMsById.has(id)) this.#shownAtMsById.set(id, nowMs);
    }
  }

  /**
   * Record a request. Return the view from which it was made, the messages that the user has removed, and whether one
   * of those followed the request's last message.
   * @param {Message[]} messages
   * @param {string} runId TanStack AI's ID for the request, which has the time at which it collected the messages.
   */
  addRequest(messages, runId) {
    const nowMs = Date.now();
    const collectedAtMs = parseCollectionTime(runId) ?? nowMs;
    /** @param {number} timeMs */
    const isEarlier = (timeMs) => collectedAtMs <= nowMs && (timeMs < collectedAtMs || timeMs > nowMs);
    const views = this.#views.filter(({ shownAtMs }) => isEarlier(shownAtMs) || shownAtMs === collectedAtMs);
    const view = views.at(-1) ?? this.#views[0];
    const sentIds = new Set(messages.map(({ id }) => id));
    const removedIds = [];
    for (const [id, shownAtMs] of this.#shownAtMsById) {
      if (isEarlier(shownAtMs) && !sentIds.has(id)) removedIds.push(id);
    }
    const shownIds = [...this.#shownAtMsById.keys()];
    const lastRemovedIndex = shownIds.indexOf(removedIds.at(-1) ?? "");
    const truncates = lastRemovedIndex > shownIds.indexOf(messages.at(-1)?.id ?? "");
    // A later snapshot has taken the new question off the page.
    if (isEarlier(this.#snapshotAtMs)) {
      for (const id of sentIds) this.#shownAtMsById.set(id, 0);
    }
    return { view, removedIds, truncates };
  }
}

/**
 * Return whether a time lies between now and the moment at which TanStack AI collected the messages of a request.
 * @param {number} timeMs
 * @param {string} runId
 */
export function isAfterCollection(timeMs, runId) {
  const nowMs = Date.now();
  const collectedAtMs = parseCollectionTime(runId) ?? nowMs;
  return collectedAtMs < timeMs && timeMs <= nowMs;
}

/** @param {string} runId */
function parseCollectionTime(runId) {
  const match = /^run-(\d+)-/.exec(runId);
  return match ? Number(match[1]) : undefined;
}
