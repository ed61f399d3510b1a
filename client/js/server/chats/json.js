// The JSON of requests and responses: bounded reading, validation and comparison.
import { NO_STORE, RequestError } from "./errors.js";
import {
  exceedsKeyCount,
  extractLongKeys,
  findLongKeys,
  MAX_UNCHECKED_KEYS,
  requireKeyCapacity,
  requireStoredKeys,
  toRequest,
} from "./long-keys.js";

/** The size beyond which a chat accepts no more requests, because each request holds the whole chat in memory. */
export const MAX_CHAT_BYTES = 64 * 2 ** 20;
/** The maximum nesting of a request. A much deeper message would overflow the stack whenever it is read. */
export const MAX_DEPTH = 100;
const MAX_REQUEST_VALUES = 1_000_000;
const MAX_EXTREME_NUMBERS = 100_000;
const MIN_ORDINARY_NUMBER = 1e-50;
const MAX_ORDINARY_NUMBER = 1e50;

/**
 * Return a response that no cache may store. Without a value, its status is 204.
 * @param {unknown} [value]
 */
export function respond(value) {
  if (value === undefined) return new Response(null, { status: 204, headers: NO_STORE });
  return Response.json(value, { headers: NO_STORE });
}

/**
 * Reject a request that a page on another site could have sent. It can send the user's cookies, but not this header.
 * @param {Request} request
 */
export function requireJsonContentType(request) {
  if (!/^application\/json\s*(;|$)/i.test(request.headers.get("content-type") ?? "")) {
    throw new RequestError("the request must have the header Content-Type: application/json", 415);
  }
}

/**
 * Read the body of a request.
 * @param {Request} request
 * @param {import("./user-limits.js").RequestMeter} meter
 * @param {(body: Record<string, any>) => Promise<import("./long-keys.js").StoredContent>} readStored Reads the chat.
 *   It is called only if a limit depends on what the chat has stored.
 * @returns {Promise<Record<string, any>>}
 * @throws {RequestError} The body is not a JSON object, is too large or too deeply nested, or exceeds a limit on new
 *   IDs, keys or numbers.
 */
export async function readJsonObject(request, meter, readStored) {
  requireJsonContentType(request);
  let sizeBytes = 0;
  const limit = new TransformStream({
    transform(chunk, controller) {
      sizeBytes += chunk.byteLength;
      if (sizeBytes > MAX_CHAT_BYTES)
        throw new RequestError(`The request exceeds ${MAX_CHAT_BYTES / 2 ** 20} MiB.`, 413);
      meter.addMemory(chunk);
      controller.enqueue(chunk);
    },
  });
  const text = await new Response(request.body?.pipeThrough(limit)).text().catch(rejectAsInvalid);
  await meter.takeTurn();
  validateValueCount(countTextValues(text));
  await meter.pause();
  const { keys, shortened } = extractLongKeys(text);
  await meter.pause();
  const body = parseObject(shortened);
  await meter.pause();
  validateDepth(body);
  await meter.pause();
  const longKeys = keys.concat(findLongKeys(body));
  await meter.pause();
  const hasCostlyKeys = longKeys.length > 0 || exceedsKeyCount(body, MAX_UNCHECKED_KEYS, new Set());
  await meter.pause();
  const numbers = collectExtremeNumbers(body, []);
  await meter.pause();
  if (!hasCostlyKeys && countHugeNumbers(numbers) === 0 && numbers.length <= MAX_EXTREME_NUMBERS) return body;
  const stored = toRequest(await readStored(body));
  if (longKeys.length > 0) requireStoredKeys(longKeys, stored);
  // In the shortened text, one long key can hide the value of another.
  const complete = keys.length > 0 ? parseObject(text) : body;
  await meter.pause();
  requireKeyCapacity(complete, stored);
  await meter.pause();
  validateDepth(complete);
  await meter.pause();
  validateExtremeNumbers(collectExtremeNumbers(complete, []), stored);
  await meter.pause();
  return complete;
}

/**
 * @param {number[]} numbers
 * @param {unknown} stored
 */
function validateExtremeNumbers(numbers, stored) {
  if (numbers.length === 0) return;
  const storedNumbers = collectExtremeNumbers(stored, []);
  if (countHugeNumbers(numbers) > countHugeNumbers(storedNumbers)) {
    throw new RequestError("a new number must be within the range of a 64-bit float; send a larger one as a string");
  }
  if (numbers.length > Math.max(MAX_EXTREME_NUMBERS, storedNumbers.length)) {
    const limit = `${MAX_EXTREME_NUMBERS} numbers with a magnitude above 1e50 or below 1e-50`;
    throw new RequestError(`The request exceeds ${limit}.`, 413);
  }
}

/**
 * Append the numbers that a Python backend of the same chat would be slow to encode.
 * @param {unknown} value
 * @param {number[]} numbers
 */
function collectExtremeNumbers(value, numbers) {
  if (typeof value === "object" && value !== null) {
    for (const child of listChildren(value)) collectExtremeNumbers(child, numbers);
  } else if (typeof value === "number" && value !== 0) {
    const magnitude = Math.abs(value);
    if (magnitude < MIN_ORDINARY_NUMBER || magnitude > MAX_ORDINARY_NUMBER) numbers.push(value);
  }
  return numbers;
}

/**
 * Count the numbers beyond the range of a 64-bit float, which no browser sends. They would be stored as null.
 * @param {number[]} numbers
 */
function countHugeNumbers(numbers) {
  return numbers.filter((number) => !Number.isFinite(number)).length;
}

/** @param {string} text */
function parseObject(text) {
  let body;
  try {
    body = JSON.parse(text);
  } catch (error) {
    rejectAsInvalid(error);
  }
  if (!isObject(body)) throw new RequestError("the request must be a JSON object");
  return body;
}

/** @param {unknown} body */
function validateDepth(body) {
  if (exceedsDepth(body, MAX_DEPTH)) {
    throw new RequestError(`the request must not be nested more than ${MAX_DEPTH} levels deep`);
  }
}

/**
 * @param {unknown} error
 * @returns {never}
 */
function rejectAsInvalid(error) {
  if (error instanceof RequestError) throw error;
  throw new RequestError(`the request is not valid JSON: ${/** @type {Error} */ (error).message}`);
}

/**
 * Throw a `RequestError` if a request or a tool result has too many JSON values.
 * @param {number} count
 */
export function validateValueCount(count) {
  if (count > MAX_REQUEST_VALUES) {
    throw new RequestError(`The request exceeds ${MAX_REQUEST_VALUES} JSON values.`, 413);
  }
}

/**
 * Count the values in JSON text, without parsing it. An empty array or object counts twice.
 * @param {string} text
 */
export function countTextValues(text) {
  let count = 1;
  let isInString = false;
  for (let index = 0; index < text.length; index++) {
    const character = text[index];
    if (character === "\\") {
      index++;
    } else if (character === '"') {
      isInString = !isInString;
    } else if (!isInString && (character === "," || character === "[" || character === "{")) {
      count++;
    }
  }
  return count;
}

/**
 * Throw a `RequestError` unless a value is a non-empty array of messages with distinct IDs.
 * @param {unknown} messages
 * @param {(message: any) => boolean} isMessage
 */
export function validateMessages(messages, isMessage) {
  if (!Array.isArray(messages) || messages.length === 0 || !messages.every(isMessage)) {
    throw new RequestError('"messages" must be a non-empty array of UI messages, each with "id", "role" and "parts"');
  }
  requireDistinctIds(messages);
}

/** @param {{id: string}[]} messages */
export function requireDistinctIds(messages) {
  if (new Set(messages.map(({ id }) => id)).size < messages.length) {
    throw new RequestError("each message must have a different ID");
  }
}

/**
 * Return the values of an array or object. `Object.values` takes twice as long for an object with many keys.
 * @param {Record<string, any>} container
 * @returns {unknown[]}
 */
export function listChildren(container) {
  return Array.isArray(container) ? container : Object.keys(container).map((key) => container[key]);
}

/**
 * Return whether a JSON value is nested more than `depth` levels deep.
 * @param {unknown} value
 * @param {number} depth
 * @returns {boolean}
 */
export function exceedsDepth(value, depth) {
  if (typeof value !== "object" || value === null) return false;
  return depth === 0 || listChildren(value).some((child) => exceedsDepth(child, depth - 1));
}

/**
 * @param {unknown} value
 * @returns {value is Record<string, any>}
 */
export function isObject(value) {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/**
 * Return whether two JSON values are equal, regardless of the order of their keys.
 * @param {unknown} first
 * @param {unknown} second
 */
export function isSame(first, second) {
  return compare(first, second, (object) => Object.keys(object).length);
}

/**
 * Return a function that compares JSON values with `expected`. Unlike `isSame`, it lists the keys of `expected` only
 * once, so a search takes linear time.
 * @param {unknown} expected
 * @returns {(value: unknown) => boolean}
 */
export function createMatcher(expected) {
  /** @type {Map<object, number>} */
  const keyCounts = new Map();
  /** @param {object} object */
  function countKeys(object) {
    const count = keyCounts.get(object) ?? Object.keys(object).length;
    keyCounts.set(object, count);
    return count;
  }
  return (value) => compare(value, expected, countKeys);
}

/**
 * @param {unknown} first
 * @param {unknown} second
 * @param {(object: object) => number} countKeys Counts the keys of an object in `second`.
 * @returns {boolean}
 */
function compare(first, second, countKeys) {
  if (first === second) return true;
  if (Array.isArray(first) && Array.isArray(second)) {
    return first.length === second.length && first.every((item, index) => compare(item, second[index], countKeys));
  }
  if (!isObject(first) || !isObject(second)) return false;
  const keys = Object.keys(first);
  if (keys.length !== countKeys(second)) return false;
  return keys.every((key) => Object.hasOwn(second, key) && compare(first[key], second[key], countKeys));
}

/**
 * Return a value as it would be after storing it and reading it again.
 * @template T
 * @param {T} value
 * @returns {T}
 */
export function copyJson(value) {
  return JSON.parse(JSON.stringify(value));
}

/**
 * Return a copy of a JSON value whose strings can be encoded as UTF-8. A stop can fall between the halves of a
 * surrogate pair, and providers reject a prompt that has only one half.
 * @template T
 * @param {T} value
 * @returns {T}
 */
export function replaceLoneSurrogates(value) {
  // A reviver is slow for many surrogates or values. Building the objects key by key is slow if the order of their keys
  // varies, and V8 then allocates 12 KB for an object as small as `{"1000": 0}`.
  return JSON.parse(JSON.stringify(value, (_key, item) => (typeof item === "string" ? item.toWellFormed() : item)));
}
