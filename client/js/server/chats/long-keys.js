// The limits on the IDs and object keys that a page can add to a chat. "Key" means either of them here.
//
// V8 hashes a string of over 16,383 characters by its length alone. A `Map`, a `Set` or `JSON.parse` therefore takes
// quadratic time in the number of such keys. A model or the backend can store a long key, and pages may send it back.
// V8 also handles many different object keys several times slower than the repeated keys of a table.
import { encodeUtf8 } from "../encoding.js";
import { RequestError } from "./errors.js";

/** @typedef {{messages: {parts: object[]}[], interrupts?: object[]}} StoredContent All versions of the messages. */

/** The number of new object keys that a request can add to any chat. */
export const MAX_UNCHECKED_KEYS = 1000;
const MAX_DISTINCT_KEYS = 100_000;
/** The maximum size of a new key in UTF-8, after its JSON escapes have been decoded. */
const MAX_KEY_BYTES = 8192;
/** A UTF-16 code unit takes at most 3 bytes. */
const MAX_UNCHECKED_LENGTH = MAX_KEY_BYTES / 3;
/** No parser reads more strings than this: text that has more is invalid, or exceeds the limit on values. */
const MAX_STRINGS = 2_000_000;
const STRING_LITERAL = /^"(?:[ -[\]-\uffff]|\\["\\/bfnrt]|\\u[\da-fA-F]{4})*"$/;
/** A string in `messages` is the ID of a stored message. */
const ID_FIELD = /^(id|messages)$|Ids?$/;

/**
 * Return a chat's content in the shape of a request. A part that many versions share occurs only once.
 * @param {StoredContent} stored
 */
export function toRequest({ messages, interrupts }) {
  const versions = [...new Set(messages)];
  const parts = [...new Set(versions.flatMap((version) => version.parts))];
  const distinct = [...versions.map((version) => ({ ...version, parts: [] })), { parts }];
  return { messages: distinct, resume: interrupts };
}

/**
 * Throw a `RequestError` unless a chat has stored all of these long keys.
 * @param {string[]} keys
 * @param {Record<string, unknown>} stored
 */
export function requireStoredKeys(keys, stored) {
  const storedKeys = new Set(findLongKeys(stored));
  if (!keys.every((key) => storedKeys.has(key))) {
    throw new RequestError(`a new ID or object key must not exceed ${MAX_KEY_BYTES} bytes`);
  }
}

/**
 * Throw a `RequestError` if a request would give a chat too many different object keys.
 * @param {Record<string, unknown>} request It has no new long keys.
 * @param {Record<string, unknown>} stored
 */
export function requireKeyCapacity(request, stored) {
  const keys = new Set(iterateObjectKeys(stored));
  if (exceedsKeyCount(request, Math.max(MAX_DISTINCT_KEYS, keys.size + MAX_UNCHECKED_KEYS), keys)) {
    const limit = `${MAX_DISTINCT_KEYS} different object keys`;
    throw new RequestError(`The chat would exceed ${limit}. Send large data as arrays.`, 413);
  }
}

/**
 * Add the object keys of a request to `keys`, and return true as soon as there are more than `limit`.
 * @param {Record<string, unknown>} request It has no new long keys.
 * @param {number} limit
 * @param {Set<string>} keys
 */
export function exceedsKeyCount(request, limit, keys) {
  for (const key of iterateObjectKeys(request)) {
    keys.add(key);
    if (keys.size > limit) return true;
  }
  return false;
}

/**
 * Yield the object keys of a request, including those in the JSON text of its tool results.
 * @param {Record<string, any>} request
 * @returns {Generator<string>}
 */
function* iterateObjectKeys(request) {
  for (const text of listResultTexts(request)) {
    for (const { key } of iterateTextKeys(text, 0)) yield key;
  }
  const pending = [request];
  while (pending.length > 0) {
    const value = pending.pop();
    if (Array.isArray(value)) {
      for (const item of value) pending.push(item);
    } else if (typeof value === "object" && value !== null) {
      for (const key of Object.keys(value)) {
        yield key;
        pending.push(value[key]);
      }
    }
  }
}

/**
 * Return the long keys of a request, including those in the JSON text of its tool results, which each load parses.
 * @param {Record<string, any>} request
 * @returns {string[]}
 */
export function findLongKeys(request) {
  const messages = [request.message, request.messages].flat();
  const parts = messages.flatMap((message) => message?.parts);
  const resume = [request.resume].flat();
  const keys = [];
  for (const owner of [request, messages, parts, parts.map((part) => part?.approval), resume].flat()) {
    if (typeof owner !== "object" || owner === null) continue;
    for (const name of Object.keys(owner)) {
      if (ID_FIELD.test(name)) keys.push([owner[name]].flat().filter(isLong));
    }
  }
  for (const text of listResultTexts(request)) keys.push(extractLongKeys(text).keys);
  return collectLongObjectKeys(request, keys.flat());
}

/**
 * @param {Record<string, any>} request
 * @returns {string[]}
 */
function listResultTexts(request) {
  const parts = [request.message, request.messages].flat().flatMap((message) => message?.parts);
  const results = parts.filter((part) => part?.type === "tool-result").map(({ content }) => content);
  const payloads = [request.resume].flat().flatMap((entry) => [entry?.payload, entry?.payload?.payload]);
  return [...results, ...payloads].filter((text) => typeof text === "string");
}

/**
 * Return the long object keys of JSON text without parsing it, and the text with empty keys in their place.
 * @param {string} text
 */
export function extractLongKeys(text) {
  /** @type {string[]} */
  const keys = [];
  let shortened = "";
  let copiedLength = 0;
  for (const { key, start, end } of iterateTextKeys(text, MAX_UNCHECKED_LENGTH)) {
    if (isLong(key)) {
      keys.push(key);
      shortened += `${text.slice(copiedLength, start)}""`;
      copiedLength = end;
    }
  }
  return { keys, shortened: shortened + text.slice(copiedLength) };
}

/**
 * Yield the object keys of JSON text that may reach `minLength`, with the range of each key's literal.
 * @param {string} text
 * @param {number} minLength
 */
function* iterateTextKeys(text, minLength) {
  const colon = /[ \t\n\r]*:/y;
  let start = /^[ \t\n\r]*[[{]/.test(text) ? text.indexOf('"') : -1;
  for (let count = 0; start >= 0 && count < MAX_STRINGS; count++) {
    const end = findStringEnd(text, start);
    colon.lastIndex = end;
    if (end - start > minLength && colon.test(text)) yield { key: decode(text.slice(start, end)), start, end };
    start = text.indexOf('"', end);
  }
}

/**
 * Return the index after the closing quote of the JSON string at `start`.
 * @param {string} text
 * @param {number} start
 */
function findStringEnd(text, start) {
  for (let index = text.indexOf('"', start + 1); index >= 0; index = text.indexOf('"', index + 1)) {
    let backslashCount = 0;
    while (text[index - backslashCount - 1] === "\\") backslashCount++;
    if (backslashCount % 2 === 0) return index + 1;
  }
  return text.length;
}

/** @param {string} literal */
function decode(literal) {
  if (!literal.includes("\\")) return literal.slice(1, -1);
  // An exception for each of many short keys would take seconds.
  if (literal.length <= MAX_UNCHECKED_LENGTH && !STRING_LITERAL.test(literal)) return "";
  try {
    return JSON.parse(literal);
  } catch {
    // The parser of the whole text stops at this string too.
    return "";
  }
}

/**
 * @param {any} value
 * @param {string[]} keys
 */
function collectLongObjectKeys(value, keys) {
  if (Array.isArray(value)) {
    for (const item of value) collectLongObjectKeys(item, keys);
  } else if (typeof value === "object" && value !== null) {
    for (const key of Object.keys(value)) {
      if (isLong(key)) keys.push(key);
      collectLongObjectKeys(value[key], keys);
    }
  }
  return keys;
}

/** @param {unknown} key */
function isLong(key) {
  if (typeof key !== "string" || key.length <= MAX_UNCHECKED_LENGTH) return false;
  return key.length > MAX_KEY_BYTES || encodeUtf8(key).length > MAX_KEY_BYTES;
}
