// The tool calls that a page may be showing.
//
// When TanStack AI applies a snapshot, it gives a call without a result the state and the output of the page's call with
// the same ID. A model can reuse the ID of a removed call, so that call must leave the page in an earlier snapshot.
import { MESSAGE_START_TYPES } from "./events.js";

/** @import { ChatEvent, Message } from "./events.js" */

/** @typedef {{callId: string | undefined, messageId: string | undefined}} Call */

export class ShownCalls {
  /** @type {Call[]} */
  #calls = [];
  /** @type {string | undefined} The message in progress, which gets a call that names no parent. */
  #messageId;

  /** @param {ChatEvent} event */
  observe({ type, messages = [], messageId, parentMessageId, toolCallId }) {
    if (type === "MESSAGES_SNAPSHOT") this.#calls = messages.flatMap(listCalls);
    if (!MESSAGE_START_TYPES.includes(type)) return;
    this.#messageId = parentMessageId ?? messageId ?? this.#messageId;
    if (toolCallId) this.#calls.push({ callId: toolCallId, messageId: this.#messageId });
  }

  /**
   * Record the calls of a request, because the application may have restored them with `setMessages`.
   * @param {Message[]} messages
   */
  add(messages) {
    this.#calls = this.#calls.concat(messages.flatMap(listCalls));
  }

  /**
   * Return a snapshot without the messages that reuse the ID of a call that it removes from the page.
   * @param {Message[]} messages
   */
  omitReused(messages) {
    /** @type {Set<string | undefined>} */
    const messageIds = new Set(messages.map(({ id }) => id));
    const removed = this.#calls.filter(({ messageId }) => !messageIds.has(messageId));
    const removedIds = new Set(removed.map(({ callId }) => callId));
    return messages.filter((message) => !listCalls(message).some(({ callId }) => removedIds.has(callId)));
  }
}

/**
 * @param {Message} message
 * @returns {Call[]}
 */
function listCalls({ id: messageId, parts = [] }) {
  return parts.filter(({ type }) => type === "tool-call").map(({ id }) => ({ callId: id, messageId }));
}
