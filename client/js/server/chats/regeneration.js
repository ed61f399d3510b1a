// The messages that return if a regeneration fails before any output, for both frontends. Performs no I/O.
//
// A chat does not store what kind of request a page has sent. A request is a regeneration if it asks for a new answer to
// an unchanged question of the conversation. Only the messages that followed that question can return.
import { createMatcher } from "./json.js";
import { isContent } from "./turns.js";

/** @import { Message } from "./turns.js" */

/**
 * Return the messages that followed a request's question, or none if the request is no regeneration.
 * @template {Message} T
 * @param {T[]} old The end of the conversation that the request has replaced.
 * @param {T[]} added The messages in its place, without the new answer.
 * @param {T[]} earlier The result for the previous request. It stands in for an answer that has had no output.
 * @param {"text" | "content"} textField The field of a text part that has the text in this frontend.
 * @returns {T[]}
 */
export function findRegenerated(old, added, earlier, textField) {
  let later = old;
  if (added.length > 0) {
    const index = old.findIndex(createMatcher(added.at(-1)));
    if (index < 0) return [];
    later = old.slice(index + 1);
  }
  const answerStart = later.map(({ role }) => role).lastIndexOf("user") + 1;
  if (earlier.length > 0 && !hasOutput(later.slice(answerStart), textField)) {
    return later.slice(0, answerStart).concat(earlier);
  }
  return later;
}

/**
 * Return the restored conversation. A message that the request has only moved stays where it is.
 * @template {Message} T
 * @param {T[]} kept
 * @param {T[]} regenerated
 */
export function appendRegenerated(kept, regenerated) {
  const keptIds = new Set(kept.map(({ id }) => id));
  return [...kept, ...regenerated.filter(({ id }) => !keptIds.has(id))];
}

/**
 * Return whether any answer has text, a file or a tool call. Reasoning and an application's data do not count.
 * @param {Message[]} messages
 * @param {"text" | "content"} textField
 */
export function hasOutput(messages, textField) {
  const answers = messages.filter(({ role }) => role === "assistant");
  return answers.some(({ parts }) => parts.some((part) => isContent(part, textField)));
}
