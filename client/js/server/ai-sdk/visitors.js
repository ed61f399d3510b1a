// The filter for everything that the visitor of a shared chat receives, without I/O.
//
// The owner chooses the arguments of each call, and assistant-ui executes every call without a result that it finds in
// the messages. A visitor therefore gets a call only in the history, once it has a final result. A stream has no calls,
// because a page renders after each chunk, and a call and its result are separate chunks.
import { isTool } from "./interruptions.js";

/** @import { Chunk, Message, Part } from "./messages.js" */

/** Unless the application words an error, the AI SDK uses the text of the exception, which can contain secrets. */
const HIDDEN_ERROR_TEXT = "An error occurred.";

/** @param {Chunk[]} chunks */
export function toVisitorChunks(chunks) {
  return chunks.filter((chunk) => !chunk.type.startsWith("tool-")).map(hideError);
}

/**
 * Return a history with only the fields that a visitor needs.
 * @param {{keep: number, messages: Message[], responseId: string, cursor: string}} history
 */
export function toVisitorHistory({ keep, messages, responseId, cursor }) {
  return { keep, messages: messages.map(toVisitorMessage), removedIds: [], responseId, cursor, isOwnResponse: false };
}

/** @param {Message} message */
function toVisitorMessage(message) {
  const parts = message.parts.filter((part) => !isTool(part) || hasFinalResult(part));
  return { ...message, parts: parts.map(hideError) };
}

/** @param {Chunk | Part} item */
function hideError(item) {
  // The reason of an abort is also the text of an exception.
  if (item.type === "abort") return { type: "abort" };
  return item.errorText === undefined ? item : { ...item, errorText: HIDDEN_ERROR_TEXT };
}

/** @param {Part} call */
function hasFinalResult({ state, output, preliminary }) {
  if (state === "output-error" || state === "output-denied") return true;
  // assistant-ui unwraps such an output, and the owner's page can send one without a value.
  const result = output?.__aui_modelContent ? output.value : output;
  return state === "output-available" && !preliminary && result !== undefined;
}
