/** JSON as text. `JSON.parse` would round large numbers and drop duplicate keys. */

const [QUOTE, BACKSLASH, COMMA, OPEN_ARRAY, CLOSE_ARRAY, OPEN_OBJECT, CLOSE_OBJECT] = new TextEncoder().encode(
  '"\\,[]{}',
);
/** The closing quote is optional, because the text may be cut off. */
const TOKEN = /("(?:[^"\\]|\\.)*"?)(\s*:)?|(-?\d[\d.eE+-]*)|(true|false|null)|[{}[\],]|[^"\d{}[\],tfn-]+|[\s\S]/g;
const MAX_INDENT_LEVELS = 32;
/** A number that a double may not hold, because it has many digits or a large exponent. */
const INEXACT_NUMBER = /[:,[]\s*-?([\d.]{16}|[\d.]+[eE][+-]?\d{3})/;

/** Parse JSON so that `JSON.stringify` restores the digits of each number, in browsers that have `JSON.rawJSON`. */
export function parseExactly(json) {
  if (!JSON.rawJSON || !INEXACT_NUMBER.test(json)) return JSON.parse(json);
  return JSON.parse(json, (_name, value, { source }) =>
    typeof value === "number" && source && source !== String(value) ? JSON.rawJSON(source) : value,
  );
}

/**
 * Yield the start and end index of each element of a JSON array.
 *
 * @param {Uint8Array} bytes Valid JSON in UTF-8.
 * @returns {Generator<[number, number]>}
 */
export function* splitArray(bytes) {
  let depth = 0;
  let start = 0;
  for (let index = 0; index < bytes.length; index++) {
    const byte = bytes[index];
    if (byte === QUOTE) {
      while (++index < bytes.length && bytes[index] !== QUOTE) if (bytes[index] === BACKSLASH) index++;
    } else if (byte === OPEN_ARRAY || byte === OPEN_OBJECT) {
      if (++depth === 1) start = index + 1;
    } else if (byte === CLOSE_ARRAY || byte === CLOSE_OBJECT) {
      if (--depth === 0 && index > start) yield [start, index];
    } else if (byte === COMMA && depth === 1) {
      yield [start, index];
      start = index + 1;
    }
  }
}

/**
 * Split text into tokens for syntax highlighting. The tokens add up to the text, even if it is not JSON.
 *
 * @returns {Generator<{kind: "key" | "string" | "number" | "literal" | "other", text: string}>}
 */
export function* tokenize(json) {
  for (const [text, string, colon, number, literal] of json.matchAll(TOKEN)) {
    if (string) yield { kind: colon ? "key" : "string", text };
    else yield { kind: number ? "number" : literal ? "literal" : "other", text };
  }
}

/** Return JSON text with one member per line. */
export function indent(json) {
  const lineBreak = (depth) => `\n${"  ".repeat(Math.min(Math.max(depth, 0), MAX_INDENT_LEVELS))}`;
  let result = "";
  let depth = 0;
  let isAfterOpening = false;
  for (const token of tokenize(json)) {
    const text = token.kind === "other" ? token.text.trim() : token.text;
    if (!text) continue;
    const isClosing = text === "}" || text === "]";
    if (isClosing) depth--;
    if (isClosing !== isAfterOpening) result += lineBreak(depth); // An empty object or array stays on one line.
    isAfterOpening = text === "{" || text === "[";
    if (isAfterOpening) depth++;
    result += text + (text === "," ? lineBreak(depth) : token.kind === "key" ? " " : "");
  }
  return result;
}
