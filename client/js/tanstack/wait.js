// The wait of one request for another member's answer. Most requests never start it.

/** @import { Message } from "./events.js" */

export class Wait {
  #controller = new AbortController();
  /** @type {((messages: Message[]) => void) | undefined} */
  #resolveMessages;
  /** @type {Promise<Message[]> | undefined} The messages of the request, once it is held back. */
  messages = new Promise((resolve) => {
    this.#resolveMessages = resolve;
  });

  get signal() {
    return this.#controller.signal;
  }

  /**
   * Report that the request is held back, unless the wait was cancelled.
   * @param {Message[]} messages
   */
  start(messages) {
    if (!this.signal.aborted) this.#resolveMessages?.(messages);
  }

  cancel() {
    this.#controller.abort();
  }

  /** Discard the messages, so that a new client does not show those of a finished request. */
  discardMessages() {
    this.messages = undefined;
  }
}
