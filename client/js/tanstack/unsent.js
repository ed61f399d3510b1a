// The questions that a page could not send. It shows them after the stored messages until they are stored or removed.
import { customName, RESPONSE_ENDED, RESPONSE_STARTED } from "./events.js";

/** @import { History } from "./backend.js" */
/** @import { ChatEvent, Message } from "./events.js" */

export class UnsentQuestions {
  /** @type {Message[]} */
  #questions = [];
  #requestId = "";
  /** @type {Error | undefined} */
  #error;
  /** @type {Set<string>} The starts and ends of responses that have already displaced the questions. */
  #boundaries = new Set();

  get isEmpty() {
    return this.#questions.length === 0;
  }

  get ids() {
    return this.#questions.map(({ id }) => id);
  }

  /** The reason why the questions are unsent. */
  get error() {
    return this.isEmpty ? undefined : this.#error;
  }

  /**
   * Insert the questions that a request lacks although its user has not removed them. The page did not show them yet.
   * @param {Message[]} messages
   * @param {Message[]} newQuestions The last one or more of these messages.
   * @param {string[]} removedIds
   */
  restore(messages, newQuestions, removedIds) {
    const knownIds = new Set([...messages.map(({ id }) => id), ...removedIds]);
    const omitted = this.#questions.filter(({ id }) => !knownIds.has(id));
    return [...messages.slice(0, -newQuestions.length), ...omitted, ...newQuestions];
  }

  /**
   * Return the messages to send. The questions go with the page's next question, but not with tool answers.
   * @param {Message[]} messages
   * @param {boolean} isQuestion
   * @param {Message[]} newQuestions
   */
  arrange(messages, isQuestion, newQuestions) {
    if (!isQuestion) return messages.filter((message) => !this.has(message.id));
    const lastCount = Math.max(newQuestions.length, 1);
    const earlier = messages.slice(0, -lastCount);
    const stored = earlier.filter((message) => !this.has(message.id));
    const unsent = earlier.filter((message) => this.has(message.id));
    return [...stored, ...unsent, ...messages.slice(-lastCount)];
  }

  /**
   * Keep the questions of a request that has failed.
   * @param {string} requestId
   * @param {Message[]} messages
   * @param {Message[]} newQuestions
   * @param {unknown} error
   */
  keep(requestId, messages, newQuestions, error) {
    this.#questions = messages.filter((message) => newQuestions.includes(message) || this.has(message.id));
    this.#requestId = requestId;
    this.#error = error instanceof Error && error.name !== "AbortError" ? error : undefined;
  }

  clear() {
    this.#questions = [];
  }

  /**
   * Return the messages of a history, followed by the questions that are still not stored.
   * @param {Pick<History, "messages" | "requestIds">} history
   */
  appendTo({ messages, requestIds }) {
    if (!this.isEmpty && requestIds.includes(this.#requestId)) this.clear();
    this.#questions = this.#questions.filter((question) => !messages.some(({ id }) => id === question.id));
    return [...messages, ...this.#questions];
  }

  /**
   * Record events, and return whether the page needs a new history to keep the questions at its end.
   * @param {ChatEvent[]} events
   */
  observe(events) {
    if (this.isEmpty) return false;
    const oldCount = this.#boundaries.size;
    for (const event of events) {
      const name = customName(event);
      if (name === RESPONSE_STARTED || name === RESPONSE_ENDED) this.#boundaries.add(`${name} ${event.value}`);
    }
    return this.#boundaries.size > oldCount;
  }

  /** @param {string} messageId */
  has(messageId) {
    return this.#questions.some(({ id }) => id === messageId);
  }
}
