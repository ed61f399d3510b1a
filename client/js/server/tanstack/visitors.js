// The filter for everything that the visitor of a shared chat receives. Performs no I/O.
//
// A visitor gets no user's ID, no text of an error, no removed message, and no event that makes a page run a tool.
import { CANCELLED } from "../../tanstack/events.js";
import { customEvent, customName, FAILED, MESSAGES_REPLACED, RESPONSE_ENDED, RESPONSE_STARTED } from "./events.js";

/** @import { Event } from "./events.js" */
/** @import { Message, Part } from "./transcript.js" */

/** `chat()` makes the text of a tool's exception its result, and that text can contain secrets. */
const HIDDEN_OUTPUT = { error: "An error occurred." };

/**
 * Return the fields of a history that a visitor needs. The path is not among them, because it names the tenant.
 * @param {{messages: Message[], events?: Event[], [field: string]: unknown}} history
 */
export function toVisitorHistory({ keep, messages, events, offset, lastResponseId, responseId, isPending, error }) {
  return {
    keep,
    messages: messages.map(toVisitorMessage),
    events: events && toVisitorEvents(events),
    offset,
    lastResponseId,
    responseId,
    requestIds: [],
    isPending,
    isOwnResponse: false,
    error: error && FAILED.message,
  };
}

/** @param {Event[]} events */
export function toVisitorEvents(events) {
  return events.map(toVisitorEvent);
}

/**
 * @param {Event} event
 * @returns {Event}
 */
function toVisitorEvent(event) {
  const { type, threadId, runId, subagentRunId, messageId, toolCallId } = event;
  const name = customName(event);
  if (name === RESPONSE_STARTED) return customEvent(name, event.value);
  if (name === RESPONSE_ENDED && event.error) return { ...event, error: FAILED.message };
  // A snapshot can remove messages, so the visitor loads the history instead.
  if (type === "MESSAGES_SNAPSHOT") return customEvent(MESSAGES_REPLACED, {});
  // TanStack AI executes tools and asks for approvals when a run finishes, unless the run was cancelled.
  if (type === "RUN_FINISHED") return { ...event, ...CANCELLED };
  if (type === "RUN_ERROR") return { ...FAILED, threadId, runId };
  if (type === "SUBAGENT_ERROR") return { type, subagentRunId, message: FAILED.message };
  if (isToolError(event)) {
    const content = JSON.stringify(HIDDEN_OUTPUT);
    return { type, subagentRunId, messageId, toolCallId, state: "output-error", content };
  }
  return event;
}

/** @param {Event} event */
function isToolError({ type, state, metadata }) {
  if (type !== "TOOL_CALL_RESULT") return false;
  return [state, metadata?.tanstack?.state].includes("output-error") || Boolean(metadata?.tanstack?.toolResultOutcome);
}

/**
 * @param {Message} message
 * @returns {Message}
 */
function toVisitorMessage(message) {
  const hasFailed = message.role !== "user" && message.metadata?.error;
  const metadata = hasFailed ? { ...message.metadata, error: FAILED.message } : message.metadata;
  return { ...message, metadata, parts: message.parts.map(toVisitorPart) };
}

/**
 * @param {Part} part
 * @returns {Part}
 */
function toVisitorPart(part) {
  const { type, state, toolCallId, subagent } = part;
  if (type === "tool-call" && state === "error") return { ...part, output: HIDDEN_OUTPUT };
  if (type === "tool-result" && state === "error") {
    return { type, state, toolCallId, content: JSON.stringify(HIDDEN_OUTPUT), ...HIDDEN_OUTPUT };
  }
  if (!subagent) return part;
  const error = subagent.error && { message: FAILED.message };
  return { ...part, subagent: { ...subagent, error, messages: subagent.messages?.map(toVisitorMessage) } };
}
