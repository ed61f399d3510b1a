// What is unfinished in an answer of the AI SDK, and what a model receives of it. This module must not import `ai`.
//
// An unfinished step contributes its text, its files and the application's tool calls, without the provider's IDs and
// signatures. Its hosted tool calls and any reasoning that has those are omitted, because they are invalid without
// them. A call of the application that has no result ends with an error.
//
// Models that reason reject a call without its reasoning or signature. Plain reasoning before a call therefore stays.
// Most providers check only the calls after the last user message, so a continuation adds one after such a call.
import { addMissingReplies } from "../chats/turns.js";

/** @import { Chunk, Message, Part } from "./messages.js" */

export const INTERRUPTED_TOOL_TEXT = "The tool call was interrupted.";
const CONTINUE_TEXT = "Your answer was interrupted. Continue exactly where it ends, without repeating anything.";
const CONTINUE_AFTER_CALL_TEXT = "Your answer was interrupted. Continue from the last tool result.";
/** The type of the part that marks an interrupted step. The AI SDK's messages do not record the end of a step. */
const MARKER_TYPE = "data-interrupted";
const PENDING_TOOL_STATES = ["input-streaming", "input-available", "approval-requested", "approval-responded"];
const PROVIDER_PART_TYPES = ["reasoning", "reasoning-file", "custom"];
const PROVIDER_FIELDS = ["providerMetadata", "callProviderMetadata", "resultProviderMetadata"];

/** @param {Part} part */
export const isTool = (part) => part.type === "dynamic-tool" || part.type.startsWith("tool-");

/**
 * Return whether a part is a tool call without any result.
 * @param {Part} part
 */
export const isPendingTool = (part) => isTool(part) && PENDING_TOOL_STATES.includes(part.state);

/**
 * Return whether a part is a tool call without a final result.
 * @param {Part} part
 */
export const isUnfinishedTool = (part) => isPendingTool(part) || (isTool(part) && part.preliminary === true);

/** @param {Part} part */
const isInterruptedTool = (part) => isTool(part) && part.errorText === INTERRUPTED_TOOL_TEXT;

/** @param {Part} part */
const isMarker = (part) => part.type === MARKER_TYPE;

/** An observer of an answer's chunks that knows whether an interruption would leave provider state unfinished. */
export class StepTracker {
  #hasProviderState = false;

  /** @param {Chunk} chunk */
  observe({ type, providerMetadata, providerExecuted }) {
    if (["start-step", "finish-step", "reset-step", MARKER_TYPE].includes(type)) {
      this.#hasProviderState = false;
    } else if (type === "reasoning-start" || providerMetadata || providerExecuted) {
      // A continuation starts with the results of calls whose step has finished.
      this.#hasProviderState ||= !type.startsWith("tool-output-");
    }
  }

  /**
   * Return the chunk that marks the current step as interrupted, if it needs one.
   * @returns {Chunk[]}
   */
  toMarkers() {
    return this.#hasProviderState ? [{ type: MARKER_TYPE, data: {} }] : [];
  }
}

/**
 * Return the AI SDK's messages without the unfinished state of interrupted answers, which providers reject. Pass the
 * result to `convertToModelMessages`, and do not store it. `createChatHandler` does this by itself.
 * @template {{role: string, parts: object[]}} T
 * @param {T[]} messages UI messages. They are not modified. The calls of the last one may still wait for a result.
 * @returns {T[]}
 */
export function repairUIMessages(messages) {
  return addMissingReplies(repairMessages(messages).map(removeMarkers), "text");
}

/**
 * Return the messages without the unfinished state of interrupted answers, and without those that have no content.
 *
 * A marker follows the calls of each step that has lost provider state. `addContinuationRequests` removes it.
 * @template {{role: string, parts: object[]}} T
 * @param {T[]} messages
 * @returns {T[]}
 */
export function repairMessages(messages) {
  const repaired = messages.map((message, index) => {
    if (message.role !== "assistant") return message;
    const isContinued = index === messages.length - 1;
    const parts = isContinued ? message.parts : message.parts.map(endUnfinishedTool);
    return { ...message, parts: repairSteps(parts).map(toValidError) };
  });
  return repaired.filter((message) => message.parts.some(hasContent));
}

/**
 * @template {{parts: object[]}} T
 * @param {T} message
 * @returns {T}
 */
function removeMarkers(message) {
  return { ...message, parts: message.parts.filter((part) => !isMarker(part)) };
}

/** @param {Part} part */
function endUnfinishedTool(part) {
  if (!isUnfinishedTool(part)) return part;
  const partialFields = part.state === "input-streaming" ? ["input", "rawInput"] : ["output", "preliminary"];
  return { ...omit(part, partialFields), state: "output-error", errorText: INTERRUPTED_TOOL_TEXT };
}

/** @param {Part[]} parts */
function repairSteps(parts) {
  // A hosted call can span steps, which refer to it. An empty step follows the end of an interrupted response.
  let isInHostedCall = false;
  return splitSteps(parts).flatMap((step) => {
    if (!step.some(isModelOutput)) isInHostedCall = false;
    if (step.some((part) => isInterruptedTool(part) && part.providerExecuted)) isInHostedCall = true;
    if (!isInHostedCall && !step.some(showsInterruption)) return step;
    return repairStep(step, { hasProviderState: isInHostedCall || step.some(isMarker) });
  });
}

/**
 * Return what remains of an unfinished step.
 * @param {Part[]} step
 * @param {{hasProviderState: boolean}} options
 */
function repairStep(step, { hasProviderState }) {
  const lastCall = step.map((part) => isTool(part) && isPortable(part)).lastIndexOf(true);
  /** @type {Part[]} */
  const kept = [];
  for (const [index, part] of step.entries()) {
    // Reasoning that no call follows may be incomplete.
    if (isPortable(part) || (index < lastCall && isPlainReasoning(part))) kept.push(omit(part, PROVIDER_FIELDS));
    if (index === lastCall && hasProviderState) kept.push({ type: MARKER_TYPE, data: {} });
  }
  return kept;
}

/**
 * Return whether a part is reasoning without an ID or a signature, such as `reasoning_content`.
 * @param {Part} part
 */
function isPlainReasoning(part) {
  return part.type === "reasoning" && Object.keys(part.providerMetadata ?? {}).length === 0;
}

/** @param {Part[]} parts */
function splitSteps(parts) {
  /** @type {Part[][]} */
  const steps = [[]];
  for (const part of parts) {
    if (part.type === "step-start") steps.push([]);
    steps[steps.length - 1].push(part);
  }
  return steps;
}

/**
 * Return whether a part proves that the provider's response was cut short.
 * @param {Part} part
 */
function showsInterruption(part) {
  if (part.type === "text" || part.type === "reasoning") return part.state === "streaming";
  return isMarker(part) || lacksInput(part);
}

/**
 * Return whether any provider accepts a part without its IDs and signatures.
 * @param {Part} part
 */
function isPortable(part) {
  if (isTool(part)) return !part.providerExecuted && !lacksInput(part);
  if (part.type === "text") return part.text.trim() !== "";
  return part.type !== MARKER_TYPE && !PROVIDER_PART_TYPES.includes(part.type);
}

/** @param {Part} part */
function lacksInput(part) {
  return isInterruptedTool(part) && part.input === undefined;
}

/**
 * Give a failed call an input, and remove its approval. That may be unanswered, which is invalid in this state.
 * @param {Part} part
 */
function toValidError(part) {
  if (!isTool(part) || part.state !== "output-error") return part;
  return { ...omit(part, ["approval"]), input: part.input ?? {} };
}

/** @param {Part} part */
function hasContent(part) {
  if (part.type === "text" || part.type === "reasoning") return part.text !== "";
  return part.type !== "step-start";
}

/**
 * @param {Part} part
 * @param {string[]} names
 * @returns {Part}
 */
function omit(part, names) {
  return Object.fromEntries(Object.entries(part).filter(([name]) => !names.includes(name)));
}

/**
 * Add a user message wherever the model continues, or has continued, its own interrupted output.
 *
 * Some providers reject a prompt that ends with the assistant's output, or with a call that has lost its reasoning.
 * Later prompts must repeat the added message, because Anthropic rejects any change before a signed thinking block.
 * @param {Message[]} messages
 * @returns {Message[]}
 */
export function addContinuationRequests(messages) {
  const prompt = messages.flatMap(splitAnswer);
  const last = messages.at(-1);
  if (last && needsRequest(last.parts)) prompt.push(createRequest(last));
  return prompt.map(removeMarkers);
}

/**
 * Return the pieces of a message, with the requests between them. The last piece keeps the stored ID.
 * @param {Message} message
 * @returns {Message[]}
 */
function splitAnswer(message) {
  const earlier = [];
  let start = 0;
  for (const [index, end] of findContinuations(message.parts).entries()) {
    const piece = { ...message, id: `${message.id}-piece-${index + 1}`, parts: message.parts.slice(start, end) };
    earlier.push(piece, createRequest(piece));
    start = end;
  }
  return [...earlier, { ...message, parts: message.parts.slice(start) }];
}

/**
 * Return the index of the first part of each continuation that has received a request and produced output.
 * @param {Part[]} parts
 */
function findContinuations(parts) {
  const starts = [];
  const steps = splitSteps(parts);
  let stepStart = 0;
  for (const [index, step] of steps.entries()) {
    // The empty step after an interruption receives any data that the continuation sends before its own first step.
    const isResumed = !step.some(isModelOutput) && steps[index + 1]?.some(isNonblankOutput);
    if (isResumed && needsRequest(parts.slice(0, stepStart + 1))) starts.push(stepStart + 1);
    stepStart += step.length;
  }
  return starts;
}

/**
 * Return whether an answer was interrupted after the model's own output, or after a marked call.
 * @param {Part[]} parts
 */
function needsRequest(parts) {
  // An empty step follows the end of an interrupted response. A prompt omits an answer without content.
  if (parts.at(-1)?.type !== "step-start" || !parts.some(hasContent)) return false;
  const ending = findEnding(parts);
  if (!ending) return false;
  return !isTool(ending) || Boolean(ending.providerExecuted);
}

/**
 * Return the model's last output, or the marker that follows it.
 * @param {Part[]} parts
 */
function findEnding(parts) {
  return parts.filter((part) => isModelOutput(part) || isMarker(part)).at(-1);
}

/**
 * @param {Message} answer
 * @returns {Message}
 */
function createRequest(answer) {
  // The text for other output would tell the model not to repeat an interrupted call.
  const text = findEnding(answer.parts)?.type === MARKER_TYPE ? CONTINUE_AFTER_CALL_TEXT : CONTINUE_TEXT;
  return { id: `${answer.id}-continue`, role: "user", parts: [{ type: "text", text }] };
}

/** @param {Part} part */
function isNonblankOutput(part) {
  if (part.type === "text") return part.text.trim() !== "";
  return isModelOutput(part);
}

/** @param {Part} part */
function isModelOutput(part) {
  return isTool(part) || ["text", "file", ...PROVIDER_PART_TYPES].includes(part.type);
}
