/** The text filter of lists. It ignores case, Unicode normalization and JSON escapes. */

const ESCAPE = /\\(?:u[\da-fA-F]{4}|["\\/bfnrt])/g;
const ESCAPE_OR_CHARACTER = new RegExp(`${ESCAPE.source}|.`, "gsu");
/** Texts are compared in decomposed form, in which "e" must not match the first half of "é". */
const NO_ACCENT_FOLLOWS = "(?![\\u0300-\\u036f\\u3099\\u309a])";

/**
 * Return a function that tests whether a text contains `filter`, either as written or with its escapes decoded.
 *
 * @param {string} filter
 * @returns {(text: string) => boolean}
 */
export function createMatcher(filter) {
  if (!filter) return () => true;
  const pattern = compile(filter);
  const contains = (text) => text.normalize("NFD").search(pattern) >= 0;
  return (text) => contains(text) || (text.includes("\\") && contains(text.replace(ESCAPE, decodeEscape)));
}

/**
 * Return the start and end index of each match of `filter` in a short text.
 *
 * @returns {[start: number, end: number][]}
 */
export function findMatches(text, filter) {
  if (!filter) return [];
  const pattern = compile(filter);
  const matches = locate(pattern, text, (unit) => unit.replace(ESCAPE, decodeEscape));
  return matches.length > 0 ? matches : locate(pattern, text, (unit) => unit);
}

function compile(filter) {
  const literal = filter.normalize("NFD").replace(/[\\^$.*+?()[\]{}|]/g, "\\$&");
  return new RegExp(literal + NO_ACCENT_FOLLOWS, "giu");
}

function decodeEscape(sequence) {
  return JSON.parse(`"${sequence}"`);
}

/** Search the decoded text, and return the ranges of the original text that the matches came from. */
function locate(pattern, text, decode) {
  let decoded = "";
  const sources = [];
  for (const { 0: unit, index } of text.matchAll(ESCAPE_OR_CHARACTER)) {
    decoded += decode(unit).normalize("NFD");
    while (sources.length < decoded.length) sources.push({ start: index, end: index + unit.length });
  }
  const ranges = [];
  for (const { 0: match, index } of decoded.matchAll(pattern)) {
    const start = Math.max(sources[index].start, ranges.at(-1)?.[1] ?? 0); // One escape can hold several matches.
    const { end } = sources[index + match.length - 1];
    if (start < end) ranges.push([start, end]);
  }
  return ranges;
}
