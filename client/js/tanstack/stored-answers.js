// What a page has received of the backend's answers, so that a request does not upload it again.

/** @import { ChatEvent, Message } from "./events.js" */

export class StoredAnswers {
  /** @type {Set<string | undefined>} */
  #messageIds = new Set();
  /** @type {Map<string | undefined, unknown>} The stored results. If a model reuses an ID, the last call has it. */
  #resultsByCallId = new Map();

  /** @param {ChatEvent} event */
  observe({ type, messages = [], messageId, parentMessageId, toolCallId, content }) {
    this.#messageIds.add(parentMessageId ?? messageId);
    if (type === "TOOL_CALL_RESULT") this.#resultsByCallId.set(toolCallId, content);
    if (type === "TOOL_CALL_START" || type === "TOOL_CALL_CHUNK") this.#resultsByCallId.delete(toolCallId);
    for (const { id, parts = [] } of messages) {
      this.#messageIds.add(id);
      for (const part of parts) {
        if (part.type === "tool-result") this.#resultsByCallId.set(part.toolCallId, part.content);
        if (part.type === "tool-call") this.#resultsByCallId.delete(part.id);
      }
    }
  }

  /**
   * Return whether a client tool of the page has returned after the backend had stored another result for its call.
   * @param {Message[]} messages
   */
  hasLateResult(messages) {
    const results = messages.flatMap(({ parts = [] }) => parts).filter(({ type }) => type === "tool-result");
    const shownByCallId = new Map(results.map(({ toolCallId, content }) => [toolCallId, content]));
    for (const [callId, shown] of shownByCallId) {
      const stored = this.#resultsByCallId.get(callId);
      if (typeof stored === "string" && stored !== shown) return true;
    }
    return false;
  }

  /**
   * Return what the backend needs of a message. Of an answer, that is its ID and the page's own tool results.
   * @param {Message} message
   */
  omitStoredParts(message) {
    const { id, role, parts = [] } = message;
    // Until its response has named an answer, the backend recognizes it by its content.
    if (role === "user" || !this.#messageIds.has(id)) return message;
    const results = parts.filter(({ type }) => type === "tool-result");
    return { id, role, parts: results.filter(({ toolCallId }) => !this.#resultsByCallId.has(toolCallId)) };
  }
}
