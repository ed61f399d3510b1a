// The AG-UI events that are stored for one response. Performs no I/O.
//
// A response is one run, whose ID is the response ID. Each model call in it is a step, and the first message of a step
// has a fixed ID. The final message of its lease can therefore end it, and all pages give its messages the same IDs.
import { TERMINAL_TYPES } from "../../tanstack/events.js";
import { requireSupportedFormat } from "../chats/format-version.js";
import { exceedsDepth, MAX_DEPTH } from "../chats/json.js";

/** @typedef {{type: string, [field: string]: any}} Event */
/** @typedef {{threadId: string, runId: string}} Run */

export const RESPONSE_STARTED = "durable-streams.response-started";
export const RESPONSE_ENDED = "durable-streams.response-ended";
/**
 * The event that keeps the first `keep` messages, and replaces the others with the list `add`. An item of that list is
 * a message, or the ID of a stored one. `approvals` has the user's decisions, and `byBackend` marks an update.
 * `keep` does not count activities, because Python's conversation has none.
 */
export const MESSAGES_REPLACED = "durable-streams.messages-replaced";
/** The event whose value is a copy of all retained events before it. The stream is later trimmed up to this event. */
export const COMPACTED = "durable-streams.compacted";

const ERROR_TEXT = "The answer was interrupted.";
/** The end of a failed run. Its message keeps the metadata across reloads. */
export const FAILED = {
  type: "RUN_ERROR",
  message: ERROR_TEXT,
  // The reason also makes this event larger than that of a stop, which can thus use the space of its lease.
  metadata: { error: ERROR_TEXT, tanstack: { stopReason: "error" } },
};
/** The end of a stopped run. Pages do not execute its tool calls, and `toPrompt` recognizes its messages. */
export const STOPPED = {
  type: "RUN_FINISHED",
  finishReason: "stop",
  outcome: { type: "cancelled" },
  metadata: { tanstack: { stopReason: "aborted" } },
};

/** The maximum nesting of an event. It leaves room for the message and the request around it. */
const MAX_EVENT_DEPTH = MAX_DEPTH - 10;
/** `chat()` sends a snapshot of its prompt with each interrupt. It would replace the stored conversation. */
const DROPPED_TYPES = ["MESSAGES_SNAPSHOT", "RAW", "RUN_STARTED"];
/** The form of an AG-UI event's type. A list would reject the types that later versions add. */
const EVENT_TYPE = /^[A-Z][A-Z0-9_]*$/;
const TEXT_DELTA_TYPES = ["TEXT_MESSAGE_CONTENT", "TEXT_MESSAGE_CHUNK"];
const MESSAGE_TYPES = /^(TEXT_MESSAGE_|REASONING_|TOOL_CALL_START|TOOL_CALL_CHUNK)/;

/**
 * @param {string} name
 * @param {unknown} value
 * @returns {Event}
 */
export function customEvent(name, value) {
  return { type: "CUSTOM", name, value };
}

/** @param {Event} event */
export function customName(event) {
  return event.type === "CUSTOM" ? event.name : undefined;
}

/**
 * Throw a `RequestError` if stored events have a newer format. The version of a start event applies to its whole append
 * and to the response, so call this before using any of the events. An application's events cannot set the version.
 * @param {Event[]} events
 */
export function requireSupportedEvents(events) {
  for (const event of events) {
    const name = customName(event);
    if (name === RESPONSE_STARTED || name === COMPACTED) requireSupportedFormat(event);
  }
}

/**
 * Return the events that end a response in any state. Pages ignore the start of a run or a message that they have.
 * Without a message, they would attach an error to the question, and would stay in the status "streaming".
 * @param {string} responseId
 * @param {Run[]} runs The open runs, innermost first.
 * @param {string} messageId
 * @param {Event} terminal
 * @returns {Event[]}
 */
function interruptionEvents(responseId, runs, messageId, terminal) {
  const start = { type: "RUN_STARTED", ...runs[0] };
  const ends = runs.map((run) => ({ ...terminal, ...run }));
  return [start, messageStart(messageId), ...ends, customEvent(RESPONSE_ENDED, responseId)];
}

/** The runs of a stored response that have not ended. Python keeps the agent's IDs of runs and messages. */
export class OpenRuns {
  /** @type {string | undefined} The message in progress. */
  messageId;
  /** @type {Run[]} Innermost first. */
  #runs = [];
  #step = 0;

  /** @param {Event} event */
  observe({ type, threadId, runId, messageId, parentMessageId, subagentRunId }) {
    if (type === "RUN_STARTED") {
      this.#runs.unshift({ threadId, runId });
      this.messageId = undefined;
    } else if (TERMINAL_TYPES.includes(type)) {
      this.#runs = this.#runs.filter((run) => run.runId !== runId);
      this.#step++;
    } else if (!subagentRunId) {
      this.messageId ??= String(type).startsWith("TEXT_MESSAGE_") ? messageId : parentMessageId;
    }
  }

  /**
   * Return the events that end the response.
   * @param {string} threadId
   * @param {string} responseId
   * @param {Event} terminal
   */
  interrupt(threadId, responseId, terminal) {
    const runs = this.#runs.length > 0 ? this.#runs : [{ threadId, runId: responseId }];
    return interruptionEvents(responseId, runs, this.messageId ?? toMessageId(responseId, this.#step), terminal);
  }
}

/**
 * Mark a tool's result as text if its JSON is too deeply nested to be part of a request.
 * @param {Event} event A `TOOL_CALL_RESULT`.
 */
export function limitResultDepth(event) {
  try {
    if (!exceedsDepth(JSON.parse(event.content), MAX_EVENT_DEPTH)) return event;
  } catch {
    return event;
  }
  const tanstack = { ...event.metadata?.tanstack, toolResultKind: "text" };
  return { ...event, metadata: { ...event.metadata, tanstack } };
}

/** Converts the events of `generate` to the stored events of one response. */
export class ResponseEncoder {
  /** The number of completed steps. */
  step = 0;
  #run;
  #clientTools;
  #onError;
  /** @type {Event | undefined} A `RUN_FINISHED`, which ends only a step if another event follows it. */
  #finish;
  /** The latest step whose first message has started. */
  #startedStep = -1;
  /** @type {string | undefined} The source's ID for the first message of this step. */
  #sourceMessageId;
  /** @type {Set<string>} The calls of this step that have no result. */
  #openCallIds = new Set();
  /** @type {Map<string, string>} The tool call that has started each subagent. */
  #subagentCallIds = new Map();
  /** @type {Set<string | undefined>} The calls whose subagents have failed. */
  #failedCallIds = new Set();
  #whitespace = new WhitespaceBuffer();

  /**
   * @param {Run} run
   * @param {{clientTools: string[], onError: (error: unknown) => void}} backend
   */
  constructor(run, { clientTools, onError }) {
    this.#run = run;
    this.#clientTools = clientTools;
    this.#onError = onError;
  }

  /** @returns {Event[]} */
  start() {
    return [{ type: "RUN_STARTED", ...this.#run }];
  }

  /**
   * @param {Event} source
   * @returns {Event[]}
   * @throws {Error} The event is invalid, or reports a failure.
   */
  encode(source) {
    if (DROPPED_TYPES.includes(source?.type)) return [];
    const event = this.#hideSubagentError(sanitize(source));
    const events = this.#finish ? this.#startNextStep(this.#finish) : [];
    if (event.type === "RUN_FINISHED") {
      this.#finish = event;
      return events;
    }
    if (needsMessage(event) && this.#startedStep < this.step) {
      this.#startedStep = this.step;
      events.push(messageStart(toMessageId(this.#run.runId, this.step)));
    }
    if (event.subagentRunId) return [...events, event];
    if (event.type === "TOOL_CALL_START" && !event.metadata?.providerExecuted) this.#openCallIds.add(event.toolCallId);
    if (event.type === "TOOL_CALL_RESULT") this.#openCallIds.delete(event.toolCallId);
    return [...events, this.#whitespace.apply(this.#renameMessage(event))];
  }

  /**
   * Return the last events after the source has ended.
   * @returns {Event[]}
   */
  finish() {
    // An aborted `chat()` ends without this event.
    if (!this.#finish) return this.interrupt(STOPPED);
    /** @type {Event} */
    const terminal = { ...this.#finish, ...this.#run };
    // This reason tells a page that another step follows, so it would wait forever.
    if ((terminal.finishReason ?? terminal.metadata?.tanstack?.finishReason) === "tool_calls")
      terminal.finishReason = null;
    const interrupts = terminal.outcome?.interrupts ?? [];
    if (this.#startedStep < 0 && interrupts.length === 0) return this.interrupt(terminal);
    if (interrupts.length > 0 && this.#waitsOnlyForClientTools(interrupts)) terminal.outcome = { type: "success" };
    return [terminal, customEvent(RESPONSE_ENDED, this.#run.runId)];
  }

  /** @param {Event} terminal */
  interrupt(terminal) {
    const { runId } = this.#run;
    return interruptionEvents(runId, [this.#run], toMessageId(runId, this.step), terminal);
  }

  /**
   * Replace the text of a subagent's error, which can contain secrets. The result of its tool call repeats the text.
   * @param {Event} event
   * @returns {Event}
   */
  #hideSubagentError(event) {
    const { type, subagentRunId, toolCallId } = event;
    if (type === "SUBAGENT_STARTED") this.#subagentCallIds.set(subagentRunId, event.parentToolCallId);
    if (type === "SUBAGENT_ERROR") {
      this.#onError(new Error(event.message, { cause: event }));
      this.#failedCallIds.add(this.#subagentCallIds.get(subagentRunId));
      return { type, subagentRunId, message: FAILED.message };
    }
    if (type !== "TOOL_CALL_RESULT" || !this.#failedCallIds.delete(toolCallId)) return event;
    const content = JSON.stringify({ error: FAILED.message });
    return { type, subagentRunId, toolCallId, messageId: event.messageId, state: "output-error", content };
  }

  /**
   * `chat()` does not start another run for the next model call, so other pages would show the chat as idle.
   * @param {Event} finish
   */
  #startNextStep(finish) {
    this.step++;
    this.#finish = undefined;
    this.#sourceMessageId = undefined;
    this.#openCallIds.clear();
    return [{ ...finish, ...this.#run, finishReason: "tool_calls", outcome: undefined }, ...this.start()];
  }

  /** @param {Event} event */
  #renameMessage(event) {
    const field = event.type.startsWith("TEXT_MESSAGE_") ? "messageId" : "parentMessageId";
    this.#sourceMessageId ??= event[field];
    if (!event[field] || event[field] !== this.#sourceMessageId) return event;
    return { ...event, [field]: toMessageId(this.#run.runId, this.step) };
  }

  /**
   * Return whether pages can continue without the interrupts. A page then asks for the approval of a client tool itself,
   * and only the page that gets it executes the tool. With interrupts, every open page would.
   * @param {any[]} interrupts
   */
  #waitsOnlyForClientTools(interrupts) {
    if (interrupts.length !== this.#openCallIds.size) return false;
    return interrupts.every(
      ({ toolCallId, metadata }) => this.#openCallIds.has(toolCallId) && this.#clientTools.includes(metadata?.toolName),
    );
  }
}

/**
 * A buffer for the whitespace at the start of each message, which is stored only if other text follows it. TanStack AI
 * discards a blank message without ending it, so other tabs would stay in the status "streaming".
 */
class WhitespaceBuffer {
  /** The message of the latest delta. A `TEXT_MESSAGE_CHUNK` may omit it. */
  #messageId = "";
  /** @type {Map<string, string>} */
  #pendingById = new Map();
  /** @type {Set<string>} */
  #idsWithText = new Set();

  /**
   * Return the event with the delta that can be stored so far, which may be empty.
   * @param {Event} event
   */
  apply(event) {
    if (!TEXT_DELTA_TYPES.includes(event.type)) return event;
    this.#messageId = event.messageId ?? this.#messageId;
    if (this.#idsWithText.has(this.#messageId) || typeof event.delta !== "string") return event;
    const delta = (this.#pendingById.get(this.#messageId) ?? "") + event.delta;
    if (event.delta.trim()) {
      this.#idsWithText.add(this.#messageId);
      return { ...event, delta };
    }
    this.#pendingById.set(this.#messageId, delta);
    return { ...event, delta: "" };
  }
}

/**
 * Check an event, and remove the fields that pages must not see or that would make the stream grow quadratically.
 * @param {Event} source
 * @returns {Event}
 */
function sanitize(source) {
  if (typeof source?.type !== "string" || !EVENT_TYPE.test(source.type)) {
    throw new TypeError("generate must return AG-UI events, such as the result of chat() without toServerSentEvents");
  }
  // A provider's message can contain secrets, so only `onError` receives it.
  if (source.type === "RUN_ERROR") throw new Error(source.message, { cause: source });
  if (String(customName(source)).startsWith("durable-streams.")) {
    throw new TypeError(`the event name "${source.name}" is reserved for the chat handler; choose another name`);
  }
  const { rawEvent, ...event } = source;
  if (exceedsDepth(event, MAX_EVENT_DEPTH)) {
    throw new TypeError(`an event must not be nested more than ${MAX_EVENT_DEPTH} levels deep`);
  }
  if (event.type === "TEXT_MESSAGE_CONTENT") return { ...event, content: undefined };
  return event.type === "TOOL_CALL_RESULT" ? limitResultDepth(event) : event;
}

/**
 * Return whether an event belongs to an assistant message of the conversation. Without one, a page would create a
 * message with a random ID.
 * @param {Event} event
 */
function needsMessage(event) {
  if (event.type === "SUBAGENT_STARTED") return !event.parentSubagentRunId;
  if (event.subagentRunId) return false;
  return MESSAGE_TYPES.test(event.type) || String(customName(event)).startsWith("structured-output.");
}

/** @param {string} messageId */
function messageStart(messageId) {
  return { type: "TEXT_MESSAGE_START", messageId, role: "assistant" };
}

/**
 * @param {string} responseId
 * @param {number} step
 */
function toMessageId(responseId, step) {
  return `${responseId}-${step}`;
}
