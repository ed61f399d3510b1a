// The limits on what a page can store, and the common parts of both frontends' allow lists.
import { RequestError } from "./errors.js";
import { isObject, listChildren } from "./json.js";

/** The label of a page's reason, which frameworks make the whole result of a denied call. */
export const DENIAL_PREFIX = "The tool call was denied, so the tool did not run. The reason given: ";
const MAX_MESSAGES = 10_000;
/** The maximum number of JSON values in all versions of a chat's user messages. */
const MAX_QUESTION_VALUES = 250_000;
const MAX_CHAT_VALUES = 1_000_000;
/** The keys of a message's metadata that frameworks interpret. All others belong to the application. */
const RESERVED_METADATA_KEYS = ["tanstack", "pydantic_ai"];

/**
 * Throw a `RequestError` if a request or a conversation has too many messages.
 * @param {unknown[]} messages
 */
export function validateMessageCount(messages) {
  if (messages.length > MAX_MESSAGES) {
    throw new RequestError(`The chat would exceed ${MAX_MESSAGES} messages. Start a new chat.`, 413);
  }
}

/**
 * Throw a `RequestError` unless the conversation of a request fits within the limits of a chat.
 * @param {{role: string}[]} conversation An unchanged user message is the same object as in `stored`.
 * @param {{role: string}[]} stored All stored messages, including the removed versions.
 */
export function requireCapacity(conversation, stored) {
  validateMessageCount(conversation);
  const questions = [...new Set([...stored, ...conversation])].filter(({ role }) => role === "user");
  if (countValues(questions) > MAX_QUESTION_VALUES) {
    const limit = `${MAX_QUESTION_VALUES} JSON values`;
    throw new RequestError(`Your messages would exceed ${limit}. Send a smaller message, or start a new chat.`, 413);
  }
}

/**
 * Throw a `RequestError` if a chat would store too many JSON values. Each load holds all of them in memory.
 * @param {number} count
 */
export function validateChatValueCount(count) {
  if (count > MAX_CHAT_VALUES) {
    const limit = `${MAX_CHAT_VALUES} JSON values`;
    throw new RequestError(`The chat would exceed ${limit}. Send a smaller message, or start a new chat.`, 413);
  }
}

/** @param {unknown} value */
export function countValues(value) {
  let count = 1;
  if (typeof value !== "object" || value === null) return count;
  for (const child of listChildren(value)) count += countValues(child);
  return count;
}

/**
 * Return the allowed fields of an object. They keep their order, because pages compare serialized parts.
 * @param {object} source
 * @param {string[]} textNames The fields that are allowed if they are strings.
 * @param {string[]} [dataNames] The fields that can have any value.
 * @returns {Record<string, unknown>}
 */
export function pickAllowed(source, textNames, dataNames = []) {
  const allowed = Object.entries(source).filter(
    ([name, value]) => dataNames.includes(name) || (textNames.includes(name) && typeof value === "string"),
  );
  return Object.fromEntries(allowed);
}

/**
 * Return an object with the application's own `metadata` of a message, or an empty object if there is none.
 * @param {{metadata?: unknown}} message
 * @returns {{metadata?: unknown}}
 */
export function pickMetadata({ metadata }) {
  if (metadata === undefined) return {};
  if (!isObject(metadata) || !RESERVED_METADATA_KEYS.some((key) => key in metadata)) return { metadata };
  const entries = Object.entries(metadata).filter(([key]) => !RESERVED_METADATA_KEYS.includes(key));
  return entries.length > 0 ? { metadata: Object.fromEntries(entries) } : {};
}
