// What a page has received of the backend's answers, so that a request does not upload it again.

/** @import { ChatEvent, Message } from "./events.js" */

export class StoredAnswers {
  /** @type {Set<string | undefined>} */
  #messageIds = new Set();
  /** @type {Set<string | undefined>} The calls that have a stored result. If a model reuses an ID, the last call has it. */
  #answeredCallIds = new Set();

  /** @param {ChatEvent} event */
  observe({ type, messages = [], messageId, parentMessageId, toolCallId }) {
    this.#messageIds.add(parentMessageId ?? messageId);
    if (type === "TOOL_CALL_RESULT") this.#answeredCallIds.add(toolCallId);
    if (type === "TOOL_CALL_START" || type === "TOOL_CALL_CHUNK") this.#answeredCallIds.delete(toolCallId);
    for (const { id, parts = [] } of messages) {
      this.#messageIds.add(id);
      for (const part of parts) {
        if (part.type === "tool-result") this.#answeredCallIds.add(part.toolCallId);
        if (part.type === "tool-call") this.#answeredCallIds.delete(part.id);
      }
    }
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
    return { id, role, parts: results.filter(({ toolCallId }) => !this.#answeredCallIds.has(toolCallId)) };
  }
}
