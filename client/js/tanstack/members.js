// What a page does about the answer of another member of its tenant. It neither continues nor interrupts that answer.
import { throwIfAborted } from "../connection/abort.js";
import { ReadError } from "../durable-streams.js";
import { isChatGone } from "./backend.js";
import { isAfterCollection } from "./display-log.js";
import { CANCELLED, customName, MESSAGES_REPLACED, RESPONSE_ENDED } from "./events.js";

/** @import { Backend, History } from "./backend.js" */
/** @import { ChatEvent, Interrupt } from "./events.js" */
/** @import { Run } from "./session.js" */

const BUSY_TEXT = "Another member's answer is in progress.";
const UNFINISHED_TEXT = "Your message was not sent, because another member's answer had not finished. Send it again.";
const DELETED_TEXT = "The chat was deleted.";

/** A question has stopped waiting, for example for another member's answer. */
export class NotSentError extends Error {
  constructor(message = UNFINISHED_TEXT) {
    super(message);
  }
}

/**
 * The questions that TanStack AI has queued after one that stays unsent. They stay unsent too. A connection cannot see
 * that queue, but TanStack AI collects its next question before the page shows the error.
 */
export class HeldQueue {
  /** @type {NotSentError | undefined} */
  #error;
  /** @type {number | undefined} */
  #reportedAtMs;

  /** @param {NotSentError} error */
  hold(error) {
    this.#error = error;
    this.#reportedAtMs = undefined;
  }

  /** Record that the page shows the error. */
  markReported() {
    this.#reportedAtMs ??= Date.now();
  }

  /**
   * End the hold. Return its error if this request can have come from the queue.
   * @param {string} runId
   */
  release(runId) {
    const error = this.#error;
    this.#error = undefined;
    const wasQueued = this.#reportedAtMs === undefined || isAfterCollection(this.#reportedAtMs, runId);
    return wasQueued ? error : undefined;
  }
}

/**
 * Return whether the backend has refused a request because of another member's answer. `beforeSend` can use the same
 * status, and its refusal must not be repeated.
 * @param {unknown} error
 */
export function isChatBusy(error) {
  return error instanceof ReadError && error.status === 423 && error.message.includes(BUSY_TEXT);
}

/**
 * The step at which another member's answer waits. The page executes none of its client tools before its own user has
 * decided its approvals. `chat()` needs all answers in one request, so those decisions then wait for the tools.
 */
export class ForeignStep {
  /** @type {Interrupt[]} */
  #interrupts = [];
  /** @type {Run["resume"]} */
  #decisions;

  get hasDecisions() {
    return this.#decisions !== undefined;
  }

  /**
   * Return the end of a run with only the interrupts on which the page may act now.
   * @param {ChatEvent} finish
   * @returns {ChatEvent}
   */
  filter(finish) {
    this.#interrupts = finish.outcome?.interrupts ?? [];
    const interrupts = this.#interrupts.filter((item) =>
      this.hasDecisions ? isClientTool(item) : !isClientTool(item),
    );
    return { ...finish, outcome: interrupts.length > 0 ? { type: "interrupt", interrupts } : CANCELLED.outcome };
  }

  /**
   * Keep the decisions of a request if they need the results of client tools. Otherwise, add those that were kept.
   * @param {Run["resume"]} resume
   */
  combine(resume) {
    const combined = resume && [...(this.#decisions ?? []), ...resume];
    // TanStack AI postpones the client tools of a step that has any other kind of interrupt.
    const hasOnlyTools = this.#interrupts.every((item) => isClientTool(item) || item.metadata?.kind === "approval");
    const needsResults = !this.hasDecisions && hasOnlyTools && this.#interrupts.some(isClientTool);
    this.#decisions = needsResults ? resume : undefined;
    return combined;
  }
}

/** @param {Interrupt} interrupt */
function isClientTool({ metadata }) {
  return metadata?.kind === "client_tool";
}

/**
 * Wait until a question would interrupt no answer, and return the ID of the latest response.
 * @param {Backend} backend
 * @param {AbortSignal} signal
 * @throws {NotSentError} A response has ended without completing its answer, or the chat was deleted.
 */
export async function waitForAnswer(backend, signal) {
  try {
    for (;;) {
      const history = await backend.retry(() => backend.loadHistory(signal), signal);
      throwIfAborted(signal);
      // A chat without a response was deleted during the wait.
      if (!history.responseId) throw new NotSentError(DELETED_TEXT);
      if (history.answerState === "complete") return history.responseId;
      if (history.answerState !== "running") throw new NotSentError();
      await waitForEnd(backend, history, signal);
    }
  } catch (error) {
    throw isChatGone(error) ? new NotSentError(DELETED_TEXT) : error;
  }
}

/**
 * Poll the events after a history until its latest response may have ended.
 * @param {Backend} backend
 * @param {History} history
 * @param {AbortSignal} signal
 */
async function waitForEnd(backend, { path, offset, responseId }, signal) {
  for (;;) {
    const streamPage = await backend.retry(() => backend.readEvents({ path, offset, isIdle: false }, signal), signal);
    throwIfAborted(signal);
    if (streamPage.isClosed) throw new NotSentError();
    for (const event of streamPage.events) {
      const name = customName(event);
      if (name === MESSAGES_REPLACED || (name === RESPONSE_ENDED && event.value === responseId)) return;
    }
    offset = streamPage.nextOffset;
  }
}
