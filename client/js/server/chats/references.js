// The references with which a request names stored messages instead of uploading them.
//
// `previousMessageId` stands for the conversation up to and including that message. A string in `messages` stands for
// the stored message with that ID. A reference removes nothing: a request lists its removals in `removedIds`.
import { RequestError } from "./errors.js";
import { validateMessageCount } from "./input.js";
import { requireDistinctIds, validateMessages } from "./json.js";

/**
 * @template Message
 * @typedef {{previousMessageId?: string, messages: (Message | string)[], removedIds?: string[]}} Change
 */

/**
 * Throw a `RequestError` unless the messages, the references and the removals of a request are well-formed.
 * @param {Record<string, any>} request
 * @param {(message: any) => boolean} isMessage
 */
export function validateChange({ previousMessageId = "", messages, removedIds = [] }, isMessage) {
  if (!isReference(previousMessageId)) throw new RequestError('"previousMessageId" must be a string');
  if (!Array.isArray(removedIds) || !removedIds.every(isReference)) {
    throw new RequestError('"removedIds" must be an array of message IDs');
  }
  const uploaded = Array.isArray(messages) ? messages.filter((item) => !isReference(item)) : undefined;
  const hasOnlyReferences = uploaded?.length === 0 && (previousMessageId !== "" || messages.length > 0);
  if (!hasOnlyReferences) validateMessages(uploaded, isMessage);
  validateMessageCount(messages);
}

/**
 * Return the messages of a request with its references resolved, or undefined if `conversation` lacks one of them.
 * @template {{id: string}} Message
 * @param {Change<Message>} request
 * @param {Message[]} conversation
 * @returns {Message[] | undefined}
 * @throws {RequestError} A message occurs twice.
 */
export function resolveReferences({ previousMessageId, messages }, conversation) {
  const count = conversation.findIndex(({ id }) => id === previousMessageId) + 1;
  if (previousMessageId && count === 0) return undefined;
  const storedById = new Map(conversation.map((message) => [message.id, message]));
  const resolved = conversation.slice(0, previousMessageId ? count : 0);
  for (const item of messages) {
    const message = isReference(item) ? storedById.get(item) : item;
    if (!message) return undefined;
    resolved.push(message);
  }
  requireDistinctIds(resolved);
  return resolved;
}

/**
 * @param {unknown} item
 * @returns {item is string}
 */
export function isReference(item) {
  return typeof item === "string";
}
