// The AG-UI events and the messages of TanStack AI, with the fields that a connection uses.

/** @typedef {{type: string, id?: string, toolCallId?: string, content?: unknown}} Part */
/** @typedef {{id: string, role: string, parts?: Part[], metadata?: unknown}} Message */
/** @typedef {{metadata?: {kind?: string, "tanstack:interruptBinding"?: {interruptedRunId?: string}}}} Interrupt */

/**
 * @typedef {object} ChatEvent
 * @property {string} type
 * @property {string} [runId]
 * @property {string} [messageId]
 * @property {string} [parentMessageId]
 * @property {string} [toolCallId]
 * @property {string} [role]
 * @property {string} [delta]
 * @property {unknown} [content] The result of a tool call.
 * @property {unknown} [metadata]
 * @property {Message[]} [messages]
 * @property {string} [message] The text of an error.
 * @property {string} [name] The name of a custom event.
 * @property {unknown} [value] The value of a custom event.
 * @property {string} [requestId] The request that has started a response.
 * @property {string} [user] The user who has sent that request.
 * @property {string} [error] The text with which a response has failed before its first run.
 * @property {{type: string, interrupts?: Interrupt[]}} [outcome]
 */

export const RESPONSE_STARTED = "durable-streams.response-started";
export const RESPONSE_ENDED = "durable-streams.response-ended";
export const MESSAGES_REPLACED = "durable-streams.messages-replaced";
export const COMPACTED = "durable-streams.compacted";
export const TERMINAL_TYPES = ["RUN_FINISHED", "RUN_ERROR"];
export const MESSAGE_START_TYPES = ["TEXT_MESSAGE_START", "TEXT_MESSAGE_CHUNK", "TOOL_CALL_START", "TOOL_CALL_CHUNK"];
/** The end of a run after which a request keeps waiting for another run. The same run can be replayed later. */
export const INTERMEDIATE = { type: "RUN_FINISHED", finishReason: "tool_calls", outcome: undefined };
/** The end of a run after which TanStack AI neither executes tools nor asks for approvals. */
export const CANCELLED = { type: "RUN_FINISHED", finishReason: "stop", outcome: { type: "cancelled" } };

/** @param {ChatEvent} event */
export function customName(event) {
  return event.type === "CUSTOM" ? event.name : undefined;
}

/**
 * Return the messages of a snapshot that the page's requests include. TanStack AI omits activities, and merges a message
 * that has only reasoning into the next answer.
 * @param {Message[]} messages
 */
export function listShown(messages) {
  return messages.filter(({ role, parts = [] }, index) => {
    const isOnlyThinking = parts.length > 0 && parts.every(({ type }) => type === "thinking");
    const isMerged = isOnlyThinking && messages[index + 1]?.role === "assistant";
    return role !== "activity" && !isMerged;
  });
}

/**
 * Return a run that fails without a message.
 * @param {string} runId
 * @param {string} message
 * @returns {ChatEvent[]}
 */
export function failedRun(runId, message) {
  return [
    { type: "RUN_STARTED", runId },
    { type: "RUN_ERROR", runId, message },
  ];
}

/**
 * Return the event that confirms a request's decisions. Without it, TanStack AI asks for them again if the answer fails.
 * @param {{interruptId: string}[]} decisions
 * @returns {ChatEvent}
 */
export function commitInterrupts(decisions) {
  const interruptIds = decisions.map(({ interruptId }) => interruptId);
  return { type: "CUSTOM", name: "interrupts:committed", value: { interruptIds } };
}

/**
 * Bind the interrupts of an event to a page's request. TanStack AI cannot resolve those that name another run.
 * @param {ChatEvent} event
 * @param {string} interruptedRunId
 */
export function bindInterrupts(event, interruptedRunId) {
  for (const interrupt of event.outcome?.interrupts ?? []) {
    const binding = interrupt.metadata?.["tanstack:interruptBinding"];
    if (binding) binding.interruptedRunId = interruptedRunId;
  }
  return event;
}
