// The URLs that a page may supply for files. A framework or a provider downloads them from inside its own network.
import { RequestError } from "./errors.js";
import { listChildren } from "./json.js";

export const MEDIA_TYPES = ["image", "audio", "video", "document"];
const PYDANTIC_AI_URL_KINDS = ["image-url", "audio-url", "video-url", "document-url"];
const ORIGIN = /^https?:\/\/([a-z0-9_.-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?$/;
/** The content must start like base64, because the AI SDK sends content such as `file-1` as a provider's file ID. */
const DATA_URL = /^data:[^,]{0,255};base64,([a-z0-9+/=]{64}|[a-z0-9+/=]*$)/i;
const MAX_QUOTED_LENGTH = 100;

/**
 * Return a validated copy of the option `fileOrigins`.
 * @param {string[]} [origins]
 * @throws {TypeError} The option is invalid.
 */
export function parseFileOrigins(origins = []) {
  if (!Array.isArray(origins)) throw new TypeError('the option "fileOrigins" must be an array of origins');
  for (const origin of origins) {
    if (typeof origin === "string" && ORIGIN.test(origin)) continue;
    const expected = 'lowercase origins without a path or a wildcard, such as "https://files.example.com"';
    throw new TypeError(`fileOrigins must list ${expected}, got ${JSON.stringify(origin)}`);
  }
  return [...origins];
}

/** The check of one request's files. It allows `data:` URLs, the listed origins, and the chat's stored files. */
export class FileUrlValidator {
  #prefixes;
  #stored;
  /** @type {Set<unknown> | undefined} */
  #storedUrls;

  /**
   * @param {string[]} origins
   * @param {{parts: object[]}[]} stored
   */
  constructor(origins, stored) {
    // URL parsers disagree about the host of a URL such as `https://a\@b`, but all end the host at a slash.
    this.#prefixes = origins.map((origin) => `${origin}/`);
    this.#stored = stored;
  }

  /**
   * Throw a `RequestError` if a user message has a file that a page may not supply.
   * @param {{parts: object[]}} question
   */
  validateQuestion({ parts }) {
    for (const part of parts) this.#validate(getPartUrl(part));
  }

  /**
   * Throw a `RequestError` if a tool's output has such a file. pydantic-ai finds files at any depth.
   * @param {unknown} output
   */
  validateOutput(output) {
    const pending = [output];
    while (pending.length > 0) {
      const value = pending.pop();
      if (typeof value !== "object" || value === null) continue;
      this.#validate(getMediaUrl(value));
      this.#validate(getPydanticAiUrl(value));
      for (const child of listChildren(value)) pending.push(child);
    }
  }

  /** @param {unknown} url */
  #validate(url) {
    if (typeof url !== "string" || DATA_URL.test(url)) return;
    if (this.#prefixes.some((prefix) => url.startsWith(prefix))) return;
    // Nested values do not count, because a page can store any URL in metadata or in a `data-*` part.
    this.#storedUrls ??= new Set(this.#stored.flatMap(({ parts }) => parts.map(getPartUrl)));
    if (this.#storedUrls.has(url)) return;
    const expected = 'a base64 "data:" URL, or have an origin that is listed in fileOrigins';
    const quoted = JSON.stringify(url.slice(0, MAX_QUOTED_LENGTH));
    throw new RequestError(`the URL of a file must be ${expected}, got ${quoted}`);
  }
}

/**
 * Return the URL of a message's part if it is a file in either frontend's format.
 * @param {Record<string, any>} part
 */
function getPartUrl(part) {
  return part.type === "file" ? part.url : getMediaUrl(part);
}

/**
 * Return the URL of a media part of TanStack AI or AG-UI.
 * @param {Record<string, any>} value
 */
function getMediaUrl({ type, source }) {
  if (!MEDIA_TYPES.includes(type) || typeof source?.value !== "string") return undefined;
  // Base64 has no colon. An adapter may pass on a URL that is labelled as data.
  const isBase64 = source.type === "data" && !source.value.includes(":");
  return isBase64 ? undefined : source.value;
}

/** @param {Record<string, any>} value */
function getPydanticAiUrl(value) {
  if (PYDANTIC_AI_URL_KINDS.includes(value.kind)) return value.url;
  return value.kind === "uploaded-file" ? value.file_id : undefined;
}
