// What all chats have in common: their paths, titles, shares and expiry, and the list of a tenant's chats.
//
// A chat is the stream `tenants/TENANT/PREFIX/ID`, whose metadata holds the title. Its other streams are under `ID/-/`,
// which keeps them on the same shard. A chat is generating while one of those is open. Each open one has a lease, so
// the cluster closes it after a crash of the backend.
//
// A chat is shared while its marker exists, which is the empty, closed stream `ID/-/share/NONCE`. A revocation is
// therefore a deletion, which needs neither disk space nor quota. A marker has no TTL, because the chat's readers would
// not renew it. The next listing deletes the marker of an expired chat.
import { ClusterError, headStream } from "../cluster.js";
import { encodeUtf8 } from "../encoding.js";
import { escapeSegment, tenantPrefix, unescapeSegment } from "../paths.js";
import { ignoreMissing, RequestError } from "./errors.js";

/** @import { ChatSummary } from "../../chat-list.js" */
/** @import { ListedStream } from "../../connection/listing.js" */
/** @import { Cluster, RequestOptions } from "../cluster.js" */
/** @import { RequestMeter } from "./user-limits.js" */

const MAX_CHAT_ID_BYTES = 256;
const MAX_TITLE_CHARACTERS = 100;
export const MAX_TTL_SECONDS = 315_000_000;
/** The longest TTL that the cluster accepts. A Python backend can give it to a chat. */
const MAX_STREAM_TTL_SECONDS = 10 * 365 * 24 * 3600;
/** A long poll renews only the chat's own stream while it waits, and that stream must expire first. */
const CHILD_TTL_MARGIN_SECONDS = 60;
export const MARKER_PREFIX = "share/";
/** How long a page's request waits for a change of a TTL. */
const TTL_CHANGE_TIMEOUT_MS = 5000;

/**
 * @typedef {object} Chat
 * @property {string} tenant The owner.
 * @property {string} id
 * @property {string} path The path of the chat's own stream.
 * @property {boolean} isShared Whether the request is from a visitor with a share ID.
 * @property {RequestMeter} [meter] The page's request, to which reads are charged. The backend's own calls have none.
 */

/** @typedef {Chat & {meter: RequestMeter}} MeteredChat */

/**
 * The permission for visitors to read a chat, from its creation until its revocation.
 * @typedef {object} Share
 * @property {Chat} chat
 * @property {string} nonce The random `shareNonce` in the chat's metadata. A recreated chat gets another one.
 * @property {string} version The metadata version of the marker. A recreated marker gets another one.
 */

/**
 * One stream page, which is the result of one read.
 * @typedef {{items: any[], nextOffset: string, sizeBytes: number, isClosed: boolean, isUpToDate: boolean}} Page
 */

/** Return 32 random hexadecimal digits. */
export function createId() {
  return crypto.getRandomValues(new Uint8Array(16)).toHex();
}

/** The chats of all tenants, for one frontend. */
export class ChatStore {
  #prefix;
  #ttlSeconds;

  /**
   * @param {Cluster} cluster
   * @param {string} prefix
   * @param {number} [ttlSeconds]
   */
  constructor(cluster, prefix, ttlSeconds) {
    if (ttlSeconds !== undefined && !isValidTtl(ttlSeconds)) {
      throw new TypeError(`ttlSeconds must be an integer from 1 to ${MAX_TTL_SECONDS}, got ${ttlSeconds}`);
    }
    this.cluster = cluster;
    this.#prefix = prefix;
    this.#ttlSeconds = ttlSeconds;
  }

  /**
   * Return the tail and the TTL of a chat. The TTL can differ from the option, which applies only to new chats.
   * @param {Chat} chat
   * @param {AbortSignal} [signal] As for `read`.
   */
  async describe(chat, signal) {
    const head = await this.#head(chat.path, chat.meter, signal);
    const ttlSeconds = "stream-ttl" in head ? Number(head["stream-ttl"]) : undefined;
    return { nextOffset: head["stream-next-offset"], ttlSeconds };
  }

  /**
   * Return a tenant's chat, which need not exist. This sends no request.
   * @param {string} tenant
   * @param {unknown} id
   * @returns {Chat}
   * @throws {RequestError} The ID is invalid.
   */
  open(tenant, id) {
    if (typeof id !== "string" || id === "" || encodeUtf8(id).length > MAX_CHAT_ID_BYTES) {
      throw new RequestError(`the chat ID must be a string of 1 to ${MAX_CHAT_ID_BYTES} bytes`);
    }
    // A Python backend could not serve such a chat.
    if (id.includes("\n")) throw new RequestError("the chat ID must not contain a line feed");
    return { tenant, id, path: this.prefixOf(tenant) + escapeSegment(id), isShared: false };
  }

  /**
   * Return the prefix of all streams of a tenant's chats.
   * @param {string} tenant
   */
  prefixOf(tenant) {
    return `${tenantPrefix(tenant)}${this.#prefix}/`;
  }

  /**
   * Create a chat's own stream unless it exists.
   * @param {Chat} chat
   * @param {string} title
   */
  async create(chat, title) {
    const headers = {
      ...creationHeaders(this.#ttlSeconds),
      "Stream-Metadata": encodeMetadata({ title: shorten(title) }),
    };
    await this.cluster.request("PUT", chat.path, { headers }).catch((error) => {
      if (!(error instanceof ClusterError && error.code === "config_mismatch")) throw error;
    });
  }

  /**
   * Create a stream under an existing chat. The chat is generating until that stream is closed.
   * @param {Chat} chat
   * @param {string} name
   * @param {{leaseSeconds: number, initial?: unknown[], final?: unknown[]}} options The stream starts with the messages
   *   `initial`, and the expiry of its lease appends `final`.
   */
  async createChild(chat, name, { leaseSeconds, initial, final }) {
    const { ttlSeconds } = await this.describe(chat);
    const headers = {
      ...creationHeaders(childTtlSeconds(ttlSeconds)),
      "Stream-Lease-Duration": String(leaseSeconds),
      ...(final && { "Stream-Lease-Final-Message": JSON.stringify(final) }),
    };
    await this.cluster.request("PUT", childPath(chat, name), { headers, body: initial && JSON.stringify(initial) });
  }

  /**
   * Replace or remove the TTL of one stream.
   * @param {string} path
   * @param {number | undefined} ttlSeconds
   * @param {number} [timeoutMs]
   */
  async setTtl(path, ttlSeconds, timeoutMs) {
    await this.cluster.send("PATCH", path, { headers: { "Stream-TTL": String(ttlSeconds ?? "none") }, timeoutMs });
  }

  /**
   * Like `setTtl`, but return false if the cluster cannot change lifetimes yet. No chat has been kept then.
   * @param {string} path
   * @param {number | undefined} ttlSeconds
   */
  async setTtlIfSupported(path, ttlSeconds) {
    try {
      await this.setTtl(path, ttlSeconds, TTL_CHANGE_TIMEOUT_MS);
      return true;
    } catch (error) {
      if (!(error instanceof ClusterError && (error.status === 400 || error.code === "upgrade_incomplete")))
        throw error;
      return false;
    }
  }

  /**
   * Read one stream page of JSON messages.
   * @param {Chat} chat
   * @param {string} path The chat's own stream, or one under it.
   * @param {Record<string, string>} query
   * @param {AbortSignal} [signal] If it is given, the read is retried until it is aborted.
   * @returns {Promise<Page>}
   */
  async read(chat, path, query, signal) {
    const options = { query, signal, timeoutMs: signal && Infinity };
    const { headers, body } = await this.#load("GET", path, options, chat.meter);
    return {
      items: body.length > 0 ? JSON.parse(new TextDecoder().decode(body)) : [],
      nextOffset: headers["stream-next-offset"],
      sizeBytes: body.length,
      isClosed: "stream-closed" in headers,
      isUpToDate: "stream-up-to-date" in headers,
    };
  }

  /**
   * Yield stream pages of JSON messages up to the tail.
   * @param {Chat} chat
   * @param {string} path
   * @param {string} [offset]
   * @param {AbortSignal} [signal]
   */
  async *readPages(chat, path, offset = "-1", signal = undefined) {
    for (;;) {
      const streamPage = await this.read(chat, path, { offset, paged: "true" }, signal);
      yield streamPage;
      if (streamPage.isUpToDate || streamPage.isClosed) return;
      offset = streamPage.nextOffset;
    }
  }

  /**
   * Yield stream pages until the stream is closed, with one live read that resumes after outages.
   * @param {Chat} chat
   * @param {string} path
   * @param {string} offset
   * @param {AbortSignal} signal
   * @returns {AsyncGenerator<Pick<Page, "items" | "nextOffset">, void, void>}
   * @throws {ReadError} The stream or the offset no longer exists.
   */
  async *follow(chat, path, offset, signal) {
    const connection = this.cluster.connect({ headers: await chat.meter?.readHeaders(), onRetry() {} });
    for await (const event of connection.followStream(path, { offset, signal })) {
      if (event.type === "data") yield { items: /** @type {unknown[]} */ (event.data), nextOffset: event.offset };
    }
    signal.throwIfAborted();
  }

  /**
   * Store a chat's title. Call this after each change: an append does not wake the idle polls, but new metadata does.
   * @param {Chat} chat
   * @param {string} text The text of the chat's first user message.
   */
  async setTitle(chat, text) {
    await this.#updateMetadata(chat, (metadata) => ({ ...metadata, title: shorten(text) }));
  }

  /**
   * Store the application's title for a chat, which takes precedence unless it is empty.
   * @param {Chat} chat
   * @param {string} title
   */
  async setCustomTitle(chat, title) {
    if (typeof title !== "string") throw new TypeError(`the title must be a string, got ${typeof title}`);
    const customTitle = shorten(title);
    const metadata = await this.#updateMetadata(chat, (old) => ({ ...old, customTitle })).catch(ignoreMissing);
    if (!metadata) throw new RequestError(`cannot set the title of chat "${chat.id}": it does not exist`, 404);
  }

  /**
   * Return a chat's share, and create it if necessary.
   * @param {Chat} chat
   * @returns {Promise<Share>}
   */
  async share(chat) {
    const metadata = await this.#updateMetadata(chat, (old) => ({
      ...old,
      shareNonce: old.shareNonce ?? createId(),
    })).catch(ignoreMissing);
    if (!metadata) throw new RequestError("The chat does not exist. Send a message before you share it.", 404);
    const nonce = metadata.shareNonce;
    const path = markerPath(chat, nonce);
    await this.cluster.request("PUT", path, { headers: { "Stream-Closed": "true" } });
    try {
      const head = await this.#head(path, chat.meter);
      if ("stream-ttl" in head) await this.setTtlIfSupported(path, undefined); // It is the default of a prefix.
      return { chat, nonce, version: head["stream-metadata-version"] };
    } catch (error) {
      ignoreMissing(error);
      throw new RequestError("Another request has stopped sharing the chat.", 409);
    }
  }

  /**
   * Revoke a chat's share, if it has one.
   * @param {Chat} chat
   */
  async unshare(chat) {
    await this.#requestAllPages("DELETE", "__ds/prefix", { prefix: markerPath(chat, "") });
  }

  /**
   * Return whether both the marker and the chat of a share still exist.
   * @param {Share} share
   */
  async isShareActive({ chat, nonce, version }) {
    if ((await this.#readMarkerVersion(chat, nonce)) !== version) return false;
    return (await this.#readShareNonce(chat.path, chat.meter)) === nonce;
  }

  /**
   * @param {Chat} chat
   * @param {string} nonce
   */
  async #readMarkerVersion(chat, nonce) {
    const head = await this.#head(markerPath(chat, nonce), chat.meter).catch(ignoreMissing);
    return head?.["stream-metadata-version"];
  }

  /**
   * @param {string} chatPath
   * @param {RequestMeter} [meter]
   */
  async #readShareNonce(chatPath, meter) {
    const head = await this.#head(chatPath, meter).catch(ignoreMissing);
    return head && metadataOf(head).shareNonce;
  }

  /**
   * Delete the markers whose chats no longer exist.
   * @param {Map<string, ListedStream>} streamsByPath
   */
  async #deleteOrphanedMarkers(streamsByPath) {
    for (const path of streamsByPath.keys()) {
      const [chatPath, nonce] = path.split(`/-/${MARKER_PREFIX}`);
      if (!nonce || streamsByPath.get(chatPath)?.metadata.shareNonce === nonce) continue;
      // A listing is not a snapshot: the chat may have been shared between two of its requests.
      if ((await this.#readShareNonce(chatPath)) === nonce) continue;
      await this.cluster.request("DELETE", path).catch(ignoreMissing);
    }
  }

  /**
   * Delete all streams of a chat, which also ends its response in flight.
   * @param {Chat} chat
   */
  async delete(chat) {
    // The chat's own stream goes first, so that a concurrent request cannot add a response after the listing.
    await this.cluster.request("DELETE", chat.path).catch(ignoreMissing);
    await this.#requestAllPages("DELETE", "__ds/prefix", { prefix: childPath(chat, "") });
  }

  /**
   * Return the chats of a tenant that have messages, starting with the one that changed last.
   * @param {string} tenant
   * @returns {Promise<(ChatSummary & {share?: Share})[]>}
   */
  async list(tenant) {
    const prefix = this.prefixOf(tenant);
    // The cluster treats a tenant's listings as a separate user, so they use the limits of no member or other tenant.
    const streams = await this.listStreams(prefix, { "Stream-User": await digest(prefix) });
    const streamsByPath = new Map(streams.map((stream) => [stream.path, stream]));
    await this.#deleteOrphanedMarkers(streamsByPath);
    /** @type {Map<string, number>} The start of each response in flight, by the path of its chat. */
    const startedAtMs = new Map();
    for (const { path, closed, createdAt } of streams) {
      if (!closed && path.includes("/-/")) startedAtMs.set(path.split("/-/")[0], Date.parse(createdAt));
    }
    const chats = [];
    for (const { path, metadata, lastAppendAt } of streams) {
      const segment = path.slice(prefix.length);
      if (!lastAppendAt || segment.includes("/")) continue;
      const id = unescapeSegment(segment);
      const chat = { tenant, id, path, isShared: false };
      const nonce = String(metadata.shareNonce ?? "");
      const marker = streamsByPath.get(markerPath(chat, nonce));
      chats.push({
        id,
        title: String(metadata.customTitle || metadata.title || ""),
        isGenerating: startedAtMs.has(path),
        // A TanStack AI response appends each token to the chat's own stream.
        updatedAtMs: startedAtMs.get(path) ?? Date.parse(lastAppendAt),
        share: marker && { chat, nonce, version: marker.metadataVersion },
      });
    }
    return chats.sort((first, second) => second.updatedAtMs - first.updatedAtMs);
  }

  /**
   * @param {string} prefix
   * @param {Record<string, string>} [headers]
   * @returns {Promise<ListedStream[]>}
   */
  async listStreams(prefix, headers) {
    const listingPages = await this.#requestAllPages("GET", "", { prefix, limit: "1000" }, headers);
    return listingPages.flatMap((listingPage) => listingPage.streams);
  }

  /**
   * @param {string} method
   * @param {string} path
   * @param {Record<string, string>} query
   * @param {Record<string, string>} [headers]
   */
  async #requestAllPages(method, path, query, headers) {
    const listingPages = [];
    /** @type {string | undefined} */
    let after;
    do {
      const { body } = await this.cluster.send(method, path, { query: after ? { ...query, after } : query, headers });
      const listingPage = JSON.parse(new TextDecoder().decode(body));
      listingPages.push(listingPage);
      after = listingPage.next;
    } while (after);
    return listingPages;
  }

  /**
   * Send a request, and wait until the page's request may parse the HTTP response.
   * @param {string} method
   * @param {string} path
   * @param {RequestOptions} options
   * @param {RequestMeter} [meter]
   */
  #load(method, path, options, meter) {
    const read = async () => this.cluster.send(method, path, { ...options, headers: await meter?.readHeaders() });
    return meter ? meter.load(read) : read();
  }

  /**
   * Change a chat's metadata atomically, and return the result.
   * @param {Chat} chat
   * @param {(metadata: Record<string, string>) => Record<string, any>} update
   */
  async #updateMetadata(chat, update) {
    for (let isRetry = false; ; isRetry = true) {
      const head = await this.#head(chat.path, chat.meter);
      const metadata = update(metadataOf(head));
      // The conflict may have been with an earlier attempt whose HTTP response was lost.
      if (isRetry && encodeMetadata(metadata) === encodeMetadata(metadataOf(head))) return metadata;
      const version = head["stream-metadata-version"];
      const headers = { "Stream-Metadata": encodeMetadata(metadata), "If-Match": version };
      try {
        await this.cluster.request("PATCH", chat.path, { headers });
        return metadata;
      } catch (error) {
        if (!(error instanceof ClusterError && error.code === "metadata_version_mismatch")) throw error;
      }
    }
  }

  /**
   * @param {string} path
   * @param {RequestMeter} [meter]
   * @param {AbortSignal} [signal]
   */
  async #head(path, meter, signal) {
    const options = { headers: await meter?.readHeaders(), signal, timeoutMs: signal && Infinity };
    return headStream(this.cluster, path, options);
  }
}

/** @param {number} ttlSeconds */
export function isValidTtl(ttlSeconds) {
  return Number.isInteger(ttlSeconds) && ttlSeconds > 0 && ttlSeconds <= MAX_TTL_SECONDS;
}

/**
 * Return the TTL of a stream that must not expire before its chat.
 * @param {number | undefined} chatTtlSeconds
 */
export function childTtlSeconds(chatTtlSeconds) {
  return chatTtlSeconds ? Math.min(chatTtlSeconds + CHILD_TTL_MARGIN_SECONDS, MAX_STREAM_TTL_SECONDS) : undefined;
}

/** @param {number | undefined} ttlSeconds */
function creationHeaders(ttlSeconds) {
  /** @type {Record<string, string>} */
  const headers = { "Content-Type": "application/json" };
  if (ttlSeconds !== undefined) headers["Stream-TTL"] = String(ttlSeconds);
  return headers;
}

/**
 * Return the path of a stream under a chat.
 * @param {Chat} chat
 * @param {string} name
 */
export function childPath(chat, name) {
  return `${chat.path}/-/${name}`;
}

/**
 * Return the SHA-256 hash of a text, in hexadecimal.
 * @param {string} text
 */
export async function digest(text) {
  return new Uint8Array(await crypto.subtle.digest("SHA-256", encodeUtf8(text))).toHex();
}

/**
 * @param {Chat} chat
 * @param {string} nonce
 */
function markerPath(chat, nonce) {
  return childPath(chat, MARKER_PREFIX + nonce);
}

/** @param {string} text */
function shorten(text) {
  const characters = [...text.slice(0, 2 * MAX_TITLE_CHARACTERS)].slice(0, MAX_TITLE_CHARACTERS);
  return characters.join("").toWellFormed();
}

/**
 * @param {Record<string, string>} head
 * @returns {Record<string, string>}
 */
function metadataOf(head) {
  return JSON.parse(head["stream-metadata"] ?? "{}");
}

/**
 * Encode an object in ASCII, for a header.
 * @param {object} metadata
 */
function encodeMetadata(metadata) {
  const toEscape = (/** @type {string} */ unit) => `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return JSON.stringify(metadata).replace(/[^ -~]/g, toEscape);
}
