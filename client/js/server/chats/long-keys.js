// The limit on the IDs and object keys that a page can add to a chat. "Key" means either of them here.
//
// V8 hashes a string of over 16,383 characters by its length alone. A `Map`, a `Set` or `JSON.parse` therefore takes
// quadratic time in the number of such keys. A model or the backend can store a long key, and pages may send it back.
import { encodeUtf8 } from "../encoding.js";
import { RequestError } from "./errors.js";

/** @typedef {{messages: {parts: object[]}[], interrupts?: object[]}} StoredContent All versions of the messages. */

/** The maximum size of a new key in UTF-8, after its JSON escapes have been decoded. */
const MAX_KEY_BYTES = 8192;
/** A UTF-16 code unit takes at most 3 bytes. */
const MAX_UNCHECKED_LENGTH = MAX_KEY_BYTES / 3;
/** No parser reads more strings than this: text that has more is invalid, or exceeds the limit on values. */
const MAX_STRINGS = 2_000_000;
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
  const results = parts.filter((part) => part?.type === "tool-result").map(({ content }) => content);
  const payloads = resume.flatMap((entry) => [entry?.payload, entry?.payload?.payload]);
  for (const text of [...results, ...payloads]) {
    if (typeof text === "string") keys.push(extractLongKeys(text).keys);
  }
  return collectLongObjectKeys(request, keys.flat());
}

/**
 * Return the long object keys of JSON text without parsing it, and the text with empty keys in their place.
 * @param {string} text
 */
export function extractLongKeys(text) {
  /** @type {string[]} */
  const keys = [];
  const colon = /[ \t\n\r]*:/y;
  let shortened = "";
  let copiedLength = 0;
  let start = /^[ \t\n\r]*[[{]/.test(text) ? text.indexOf('"') : -1;
  for (let count = 0; start >= 0 && count < MAX_STRINGS; count++) {
    const end = findStringEnd(text, start);
    colon.lastIndex = end;
    const key = end - start > MAX_UNCHECKED_LENGTH && colon.test(text) ? decode(text.slice(start, end)) : "";
    if (isLong(key)) {
      keys.push(key);
      shortened += `${text.slice(copiedLength, start)}""`;
      copiedLength = end;
    }
    start = text.indexOf('"', end);
  }
  return { keys, shortened: shortened + text.slice(copiedLength) };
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
