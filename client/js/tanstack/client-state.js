// The state of the TanStack AI client, which a connection can change only through events.
import { CANCELLED, INTERMEDIATE, MESSAGE_START_TYPES, TERMINAL_TYPES } from "./events.js";
import { ShownCalls } from "./shown-calls.js";

/** @import { ChatEvent, Message } from "./events.js" */

/**
 * What the client's `error` reports. No event clears it, so it can only become outdated.
 * @typedef {{kind: "none" | "outdated" | "subscription" | "request"} | {kind: "answer", responseId: string}} ErrorState
 */

export class ClientState {
  /** The ID that TanStack AI has given to the page's latest request. */
  requestId = "";
  /** @type {ErrorState} */
  error = { kind: "none" };
  /**
   * Whether the status is "streaming" without an assistant message in progress, as after another page's question, or is
   * an outdated "error". Only the end of such a message, or a request of the page, changes that status.
   */
  #isWaitingForAnswer = false;
  /** @type {Set<string | undefined>} */
  #runIds = new Set();
  /** @type {Set<string>} */
  #activityIds = new Set();
  /** @type {Set<string | undefined>} The questions that the page has received with metadata. */
  #idsWithMetadata = new Set();
  #calls = new ShownCalls();
  /** @type {string | undefined} The error of the last failed answer. */
  #failureText;

  /**
   * Return whether the chat has recovered from the client's error.
   * @param {Error} error
   */
  isOutdated(error) {
    // TanStack AI clears its error before `onResponse`, so an answer's failure from that interval outlasts the request.
    return this.error.kind === "outdated" || (this.error.kind === "none" && error.message === this.#failureText);
  }

  get isRunning() {
    return this.#runIds.size > 0;
  }

  /**
   * @param {string} requestId
   * @param {Message[]} messages
   */
  startRequest(requestId, messages) {
    this.#calls.add(messages);
    this.requestId = requestId;
    this.error = { kind: "none" };
    this.#isWaitingForAnswer = false;
  }

  /** @param {ChatEvent} event */
  observe(event) {
    const { type, runId, messageId, role, message, metadata, messages } = event;
    this.#calls.observe(event);
    if (role === "user" && metadata) this.#idsWithMetadata.add(messageId);
    if (type === "MESSAGES_SNAPSHOT") {
      const questions = messages?.filter((item) => item.role === "user" && item.metadata);
      this.#idsWithMetadata = new Set(questions?.map(({ id }) => id));
    }
    if (type === "RUN_ERROR") this.#failureText = message;
    if (MESSAGE_START_TYPES.includes(type)) this.#isWaitingForAnswer = role === "user";
    if (type === "MESSAGES_SNAPSHOT") this.#isWaitingForAnswer = this.isRunning;
    if (type === "RUN_STARTED") this.#runIds.add(runId);
    if (TERMINAL_TYPES.includes(type)) this.#runIds.delete(runId);
    if (type === "ACTIVITY_SNAPSHOT" && messageId) this.#activityIds.add(messageId);
  }

  /**
   * Mark the error as outdated, unless it reports the latest response or a request that has not been stored.
   * @param {string} responseId The chat's latest response.
   * @param {(string | undefined)[]} storedRequestIds
   */
  reviewError(responseId, storedRequestIds) {
    const { error } = this;
    if (error.kind === "none" || error.kind === "outdated") return;
    if (error.kind === "answer" && error.responseId === responseId) return;
    if (error.kind === "request" && !storedRequestIds.includes(this.requestId)) return;
    this.error = { kind: "outdated" };
    this.#isWaitingForAnswer = true;
  }

  /**
   * @param {Message[]} messages
   * @returns {Generator<ChatEvent>}
   */
  *replaceMessages(messages) {
    // The page may skip the answer's events.
    if (this.#isWaitingForAnswer) yield* emptyAnswer(CANCELLED);
    // A snapshot keeps the metadata that it omits, which the next request would store again as an edit. A question
    // that has lost its metadata therefore leaves the page first.
    const withMetadata = messages.filter(({ id, metadata }) => metadata || !this.#idsWithMetadata.has(id));
    const kept = this.#calls.omitReused(withMetadata);
    if (kept.length < messages.length) yield { type: "MESSAGES_SNAPSHOT", messages: kept };
    // A snapshot keeps the activities that it omits, so they first become ordinary messages.
    const activities = [...this.#activityIds].map((id) => ({ id, role: "user", parts: [] }));
    if (activities.length > 0) yield { type: "MESSAGES_SNAPSHOT", messages: [...messages, ...activities] };
    yield { type: "MESSAGES_SNAPSHOT", messages };
    for (const { id, role } of messages) {
      if (role === "activity") this.#activityIds.add(id);
    }
  }

  /**
   * Set the error and the status that a page has after it has watched an answer fail.
   * @param {string} message
   * @param {Message[]} messages The messages that the page shows.
   */
  *reportFailure(message, messages) {
    yield* emptyAnswer({ type: "RUN_ERROR", message });
    yield* this.replaceMessages(messages);
  }

  /**
   * Show messages while the page's request waits. This also ends the status "error", which an earlier failure can set
   * during `onResponse`. If a request ends with that status, TanStack AI discards its queue.
   * @param {Message[]} messages
   * @param {boolean} isInherited Whether an earlier client has sent the request.
   */
  *showDuringRequest(messages, isInherited) {
    yield* this.abandon();
    yield* emptyAnswer(INTERMEDIATE);
    // A new client is not loading, so this run shows that the chat is busy. The next history ends it. It precedes the
    // snapshot, so that this history also ends the status "streaming" if the answer is complete by then.
    if (isInherited) yield { type: "RUN_STARTED", runId: `waiting-${Math.random()}` };
    yield* this.replaceMessages(messages);
  }

  /** End the active runs, but not the page's request. */
  abandon() {
    return [...this.#runIds].map((runId) => ({ ...INTERMEDIATE, runId }));
  }

  /** End the active runs and the page's request, and withdraw pending approvals by replacing them with an empty list. */
  *reset() {
    const resetId = `reset-${Math.random()}`;
    yield* this.abandon();
    yield* emptyRun(resetId, { type: "RUN_FINISHED", outcome: { type: "interrupt", interrupts: [] } });
    // While a request is waiting, TanStack AI attributes that list to the request's run.
    if (this.requestId) yield* emptyRun(this.requestId, CANCELLED);
    yield* emptyRun(resetId, CANCELLED);
  }
}

/**
 * @param {string} runId
 * @param {ChatEvent} terminal
 * @returns {ChatEvent[]}
 */
function emptyRun(runId, terminal) {
  return [
    { type: "RUN_STARTED", runId },
    { ...terminal, runId },
  ];
}

/**
 * Return a run that changes the client's status. A snapshot must follow it, to remove its message.
 * @param {ChatEvent} terminal
 * @returns {ChatEvent[]}
 */
function emptyAnswer(terminal) {
  const runId = `skipped-${Math.random()}`;
  const [start, end] = emptyRun(runId, terminal);
  return [start, { type: "TEXT_MESSAGE_START", messageId: runId, role: "assistant" }, end];
}
