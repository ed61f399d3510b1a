// The messages that the AI SDK's queue sends without an action of the user.
//
// Such a message must not create a deleted chat again. A deliberate message may.

/** @import { UIMessage } from "ai" */

/** A record of the AI SDK's queue, which tells its requests from deliberate ones. */
export class QueueTracker {
  /** @type {string[]} */
  #queuedIds = [];
  /** Whether the chat is deleted, and no request has learned of that. */
  #isDeleted = false;

  /** @returns {string | undefined} */
  get nextId() {
    return this.#queuedIds[0];
  }

  /** @param {readonly Pick<UIMessage, "id">[] | undefined} messages The queue. AI SDK 6 has none. */
  recordMessages(messages) {
    this.#queuedIds = messages?.map(({ id }) => id) ?? [];
  }

  /** Record that the queue has paused. If the user resumes it, its next message is a deliberate one. */
  recordPause() {
    this.#queuedIds = [];
  }

  /** @param {{isUnreportedDeletion: boolean}} change A change of the stored chat. */
  recordChange({ isUnreportedDeletion }) {
    this.#isDeleted = isUnreportedDeletion;
  }

  /**
   * Record a request. Return whether the queue has sent it, and whether it is the first one after a deletion.
   * @param {string | undefined} lastId The ID of its last message.
   */
  recordRequest(lastId) {
    const wasQueued = this.#queuedIds.some((id) => id === lastId);
    const followsDeletion = this.#isDeleted;
    this.#isDeleted = false;
    return { wasQueued, followsDeletion };
  }
}
