// The selection of a chat's removed messages, in linear time.
import { isObject } from "./json.js";

/** V8 hashes a string of over 16,383 characters by its length alone, so a long text is looked up in pieces. */
const PIECE_LENGTH = 16_000;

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

  /**
   * Return a number that only equal texts share.
   * @param {string} text
   */
  function numberText(text) {
    let number = -1;
    for (let start = 0; start < text.length; start += PIECE_LENGTH) {
      const key = `${number} ${text.slice(start, start + PIECE_LENGTH)}`;
      number = numbersByText.get(key) ?? numbersByText.size;
      numbersByText.set(key, number);
    }
    return number;
  }

  /** @param {object} part */
  function numberPart(part) {
    const number = numbersByPart.get(part) ?? numberText(toCanonicalJson(part));
    numbersByPart.set(part, number);
    return number;
  }

  /** @param {T} message */
  const toKey = (message) => numberText(toCanonicalJson({ ...message, parts: message.parts.map(numberPart) }));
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
