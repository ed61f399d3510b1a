// The unsent questions that are off the page while it continues an answer.
//
// The AI SDK continues and resumes only the last message, so no question may follow that answer.

/** @import { UIMessage } from "ai" */
/** @import { Conversation } from "./conversation.js" */
/** @import { Failure } from "./failure.js" */

/** The hidden questions, and the failure that has left them unsent. */
export class HiddenQuestions {
  /** @type {UIMessage[]} */
  #questions = [];
  /** @type {Failure | undefined} */
  #failure;

  get isEmpty() {
    return this.#questions.length === 0;
  }

  /**
   * @param {UIMessage[]} questions
   * @param {Failure | undefined} failure It is ignored if other questions are already hidden.
   */
  add(questions, failure) {
    if (this.isEmpty) this.#failure = failure;
    this.#questions.push(...questions);
  }

  /**
   * Stop hiding the questions, and return the page's messages with them. They precede any newer unsent questions.
   * @param {UIMessage[]} page
   * @param {Conversation} conversation
   * @returns {{messages: UIMessage[], failure?: Failure} | undefined} Undefined if each one is already shown or stored.
   */
  restore(page, conversation) {
    const shownIds = new Set(page.map(({ id }) => id));
    const missing = this.#questions.filter(({ id }) => !shownIds.has(id) && !conversation.hasStored(id));
    this.#questions = [];
    if (missing.length === 0) return undefined;
    const newer = conversation.findUnsentQuestions(page);
    const earlier = page.slice(0, page.length - newer.length);
    return { messages: [...earlier, ...missing, ...newer], failure: this.#failure };
  }
}
