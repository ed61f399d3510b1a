// The regeneration that the backend has undone because it failed before any output. A history does not name its
// question, so only a page that has sent or shown that regeneration can repeat it.

/** @import { History } from "./backend.js" */
/** @import { Message } from "./events.js" */

export class UndoneRegeneration {
  /** @type {{requestId: string, questionId?: string} | undefined} The latest request that the page knows of. */
  #request;
  /** @type {{updateId: string, questionId?: string} | undefined} */
  #undone;

  /**
   * Record a request of any page.
   * @param {string} requestId
   * @param {Message[]} messages The conversation with that request.
   */
  addRequest(requestId, messages) {
    const question = messages.filter(({ role }) => role === "user").at(-1);
    this.#request = { requestId, questionId: question?.id };
  }

  /** @param {History} history */
  observe({ requestIds, messages, responseId, error }) {
    const latestId = requestIds.at(-1);
    if (latestId) {
      this.addRequest(latestId, messages);
    } else if (error && this.#request && this.#request.requestId === requestIds.at(-2)) {
      // An update by the backend has no request ID. It has an error only if it undoes the response before it.
      this.#undone = { updateId: responseId, questionId: this.#request.questionId };
    }
  }

  /**
   * Return the ID of the regeneration's question, unless the chat has changed since the backend undid it.
   * @param {string} responseId The chat's latest response.
   */
  findQuestionId(responseId) {
    return this.#undone?.updateId === responseId ? this.#undone.questionId : undefined;
  }
}
