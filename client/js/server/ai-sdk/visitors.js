// What the visitor of a shared chat receives of its tool calls, without I/O.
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

/** @param {Message} message */
export function toVisitorMessage(message) {
  const parts = message.parts.filter((part) => !isTool(part) || hasFinalResult(part));
  return { ...message, parts: parts.map(hideError) };
}

/**
 * @template {Chunk | Part} Item
 * @param {Item} item
 */
function hideError(item) {
  return item.errorText === undefined ? item : { ...item, errorText: HIDDEN_ERROR_TEXT };
}

/** @param {Part} call */
function hasFinalResult({ state, output, preliminary }) {
  if (state === "output-error" || state === "output-denied") return true;
  // assistant-ui unwraps such an output, and the owner's page can send one without a value.
  const result = output?.__aui_modelContent ? output.value : output;
  return state === "output-available" && !preliminary && result !== undefined;
}
