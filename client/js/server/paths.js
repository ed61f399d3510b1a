// Stream paths. The rules are those of the Python SDK's `paths` module.
import { encodeUtf8 } from "./encoding.js";

const ESCAPE_PREFIX = "hex~";
const SPECIAL_CHARACTER = /[/*\x00-\x1f\x7f\p{Surrogate}]|%2[Aa]/u;
const CONTROL_CHARACTER = /[\x00-\x1f\x7f\p{Surrogate}]/u;

/**
 * Return the path prefix of all streams of a tenant, without percent-encoding.
 * @param {string} tenant The name of a user or an organization. It is escaped unless it is one valid path segment.
 * @returns {string} `tenants/TENANT/`.
 * @throws {TypeError} The name is empty or not a string.
 */
export function tenantPrefix(tenant) {
  if (typeof tenant !== "string" || !tenant) {
    throw new TypeError(`invalid tenant ${JSON.stringify(tenant)}: pass the ID of the signed-in user as a string`);
  }
  return `tenants/${escapeSegment(tenant)}/`;
}

/**
 * Return a name as one path segment. Two names never share a segment.
 * @param {string} name
 */
export function escapeSegment(name) {
  if (!name.startsWith(ESCAPE_PREFIX) && !SPECIAL_CHARACTER.test(name) && ![".", "..", "-"].includes(name)) return name;
  return ESCAPE_PREFIX + Uint8Array.from([...name].flatMap(encodeCharacter)).toHex();
}

/**
 * Return the name that `escapeSegment` has turned into a segment. A lone surrogate is not restored.
 * @param {string} segment
 */
export function unescapeSegment(segment) {
  if (!segment.startsWith(ESCAPE_PREFIX)) return segment;
  const pairs = segment.slice(ESCAPE_PREFIX.length).match(/../g) ?? [];
  const bytes = Uint8Array.from(pairs, (pair) => Number.parseInt(pair, 16));
  return new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes);
}

/**
 * Encode a character as UTF-8. `TextEncoder` would map all lone surrogates to the same bytes.
 * @param {string} character
 */
function encodeCharacter(character) {
  if (!/\p{Surrogate}/u.test(character)) return [...encodeUtf8(character)];
  const code = character.charCodeAt(0);
  return [0xe0 | (code >> 12), 0x80 | ((code >> 6) & 0x3f), 0x80 | (code & 0x3f)];
}

/**
 * Percent-encode a path or a prefix.
 * @param {string} path
 * @throws {TypeError} The path is invalid. In a URL, a `..` segment would reach another tenant's streams.
 */
export function encodePath(path) {
  const segments = typeof path === "string" ? path.replace(/\/$/, "").split("/") : [""];
  if (segments.some((segment) => ["", ".", ".."].includes(segment) || CONTROL_CHARACTER.test(segment))) {
    const rule = 'a segment must not be empty, "." or "..", or have a control character';
    throw new TypeError(`invalid stream path ${JSON.stringify(path)}: ${rule}`);
  }
  return encodeURIComponent(path)
    .replace(/[!'()*]/g, (character) => `%${character.charCodeAt(0).toString(16).toUpperCase()}`)
    .replaceAll("%2F", "/");
}
