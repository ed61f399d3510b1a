// The questions as a page has received them, by which the connection recognizes an edit.

/** @import { ChatEvent, Message } from "./events.js" */

export class ShownQuestions {
  /** @type {Map<string | undefined, {parts?: object[], metadata?: unknown}>} */
  #questionsById = new Map();

  /** @param {ChatEvent} event */
  observe({ type, messages = [], messageId, role, metadata, delta }) {
    if (type === "MESSAGES_SNAPSHOT") {
      const questions = messages.filter((message) => message.role === "user");
      this.#questionsById = new Map(questions.map((question) => [question.id, question]));
    }
    if (type === "TEXT_MESSAGE_START" && role === "user") this.#questionsById.set(messageId, { metadata });
    const question = this.#questionsById.get(messageId);
    // The backend stores the text of a question in one event.
    if (type === "TEXT_MESSAGE_CONTENT" && question) question.parts ??= [{ type: "text", content: delta }];
  }

  /** @param {string} messageId */
  has(messageId) {
    return this.#questionsById.has(messageId);
  }

  /** @param {Message} message */
  isEdited(message) {
    const shown = this.#questionsById.get(message.id);
    return shown !== undefined && encodeContent(shown) !== encodeContent(message);
  }
}

/** @param {{parts?: object[], metadata?: unknown}} question */
function encodeContent({ parts = [], metadata }) {
  // TanStack AI adds its own metadata.
  return JSON.stringify([parts, { ...Object(metadata), tanstack: undefined }]);
}
