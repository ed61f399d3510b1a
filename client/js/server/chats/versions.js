// The selection of a chat's removed messages, in linear time.
import { isObject } from "./json.js";

/**
 * Return the first copy of each removed version that has not returned to the conversation.
 * @template {{parts: object[]}} T
 * @param {T[]} removed
 * @param {T[]} conversation
 */
export function selectRemoved(removed, conversation) {
  /** @type {Map<string, number>} */
  const numbersByText = new Map();
  /** @type {Map<object, number>} Many versions can share a large part, which is serialized only once. */
  const numbersByPart = new Map();

  /** @param {object} part */
  function numberPart(part) {
    let number = numbersByPart.get(part);
    if (number !== undefined) return number;
    const text = toCanonicalJson(part);
    number = numbersByText.get(text) ?? numbersByText.size;
    numbersByText.set(text, number);
    numbersByPart.set(part, number);
    return number;
  }

  /** @param {T} message */
  const toKey = (message) => toCanonicalJson({ ...message, parts: message.parts.map(numberPart) });
  const seen = new Set(conversation.map(toKey));
  const selected = [];
  for (const message of new Set(removed)) {
    const key = toKey(message);
    if (!seen.has(key)) selected.push(message);
    seen.add(key);
  }
  return selected;
}

/** @param {object} value */
function toCanonicalJson(value) {
  return JSON.stringify(value, (_, item) => {
    if (!isObject(item)) return item;
    const keys = Object.keys(item).sort();
    return Object.fromEntries(keys.map((key) => [key, item[key]]));
  });
}
