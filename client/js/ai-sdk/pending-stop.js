// The user's Stop, from the click until the backend has received it.
//
// The backend marks a failed answer as stopped, unless its storage is full. If the answer remains failed, the Stop is
// deferred: it applies to each later response of that answer, until any page requests a response.
import { isStreaming, metadataOf } from "./conversation.js";

/** @import { UIMessage } from "ai" */

/** @param {UIMessage} answer */
function hasFailed(answer) {
  return metadataOf(answer).responseStatus === "failed";
}

/** The answers that the user has stopped. A page names the answers that it requests, so it can stop unseen ones. */
export class PendingStop {
  /** @type {Set<string>} The IDs of the answers that the page has requested since its last load. */
  #requestedIds = new Set();
  /** @type {Set<string>} */
  #stoppedIds = new Set();
  /** @type {{answerId: string, requestedResponseId?: string} | undefined} */
  #deferred;
  /** The ID of the last response for which the backend has received a stop. */
  deliveredId = "";

  get isPending() {
    return this.#stoppedIds.size > 0;
  }

  /** @param {string} answerId */
  recordRequest(answerId) {
    this.#requestedIds.add(answerId);
    this.#stoppedIds.delete(answerId);
    if (this.#deferred?.answerId === answerId) this.#deferred = undefined;
  }

  /** @param {UIMessage | undefined} answer The newest answer that the page knows of. */
  recordStop(answer) {
    for (const id of this.#requestedIds) this.#stoppedIds.add(id);
    if (!answer) return;
    if (isStreaming(answer) || hasFailed(answer)) this.#stoppedIds.add(answer.id);
  }

  /** @param {string} answerId An answer that another member has continued, which is no longer the page's request. */
  forgetRequest(answerId) {
    this.#requestedIds.delete(answerId);
  }

  /**
   * Return the ID of the response to stop, if there is one.
   * @param {UIMessage | undefined} answer The newest answer that the page knows of.
   */
  findResponseId(answer) {
    if (!answer || !this.#stoppedIds.has(answer.id)) return undefined;
    const { responseId } = metadataOf(answer);
    return responseId === this.deliveredId ? undefined : responseId;
  }

  /**
   * Decide after a load whether the Stop is pending, deferred or complete.
   * @param {UIMessage | undefined} answer The last stored message, if it is an answer.
   * @param {string} [requestedResponseId] The ID of the newest response that any page has requested.
   */
  recordLoad(answer, requestedResponseId) {
    const deferred = this.#deferred;
    this.#deferred = undefined;
    if (deferred && deferred.requestedResponseId === requestedResponseId) this.#stoppedIds.add(deferred.answerId);
    if (this.findResponseId(answer)) return;
    if (answer && this.#stoppedIds.has(answer.id) && hasFailed(answer)) {
      this.#deferred = { answerId: answer.id, requestedResponseId };
    }
    this.clear();
  }

  clear() {
    this.#requestedIds.clear();
    this.#stoppedIds.clear();
  }
}
