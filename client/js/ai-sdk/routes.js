// The requests of a page to the routes of its backend.
import { DefaultChatTransport } from "ai";
import { throwIfAborted } from "../connection/abort.js";
import { MissingRouteDetector } from "../connection/missing-route.js";
import { closeDeadConnections, sendWithTimeouts } from "../connection/timeouts.js";
import { createStopRequest } from "../stop-request.js";

/** @import { ChatTransport, UIMessage, UIMessageChunk } from "ai" */
/** @import { TransportOptions } from "../ai-sdk.js" */

const DEFAULT_API = "/api/chat";
/** How long a request may wait for its HTTP response. It exceeds the duration of the backend's long poll. */
const RESPONSE_TIMEOUT_MS = 60_000;

/** @typedef {Parameters<ChatTransport<UIMessage>["sendMessages"]>[0]} SendOptions */

/**
 * The HTTP response of the history route. docs/reference/ai-sdk.md explains the fields.
 * @typedef {{keep: number, messages: UIMessage[], removedIds: string[], responseId: string, cursor: string,
 *   isOwnResponse?: boolean, requestedResponseId?: string, errorText?: string}} History
 */

/**
 * A UI message stream whose first chunk has been read.
 * @typedef {object} OpenResponse
 * @property {UIMessage} answer The ID and the metadata of the message that the response writes.
 * @property {UIMessageChunk} start The first chunk.
 * @property {ReadableStreamDefaultReader<UIMessageChunk>} reader
 */

/**
 * Return the HTTP status of a failed request, or 0 if the backend has not responded.
 * @param {Error & {statusCode?: number}} error
 */
export function statusCodeOf(error) {
  return error.statusCode ?? 0;
}

/** The routes of one chat. On a dead network, each request fails after a timeout. */
export class ChatRoutes {
  #options;
  #api;
  #missingRoutes = new MissingRouteDetector();

  /** @param {TransportOptions & {id: string}} options */
  constructor(options) {
    this.#options = options;
    this.#api = options.api ?? DEFAULT_API;
  }

  /**
   * Send the page's messages. The request cannot be aborted, because the page must learn whether they were stored.
   *
   * The application adds fields to the body, and may alter the last message. It cannot change the rest of the list,
   * because shortening a request must not shorten the stored chat.
   * @param {SendOptions} request
   * @param {(altered: UIMessage | undefined) => object} encode Takes the application's version of the last message, and
   *   returns the fields that describe the change.
   */
  async send(request, encode) {
    const { prepareSendMessagesRequest: prepare } = this.#options;
    const transport = new DefaultChatTransport({
      ...this.#options,
      fetch: this.#fetch,
      async prepareSendMessagesRequest(context) {
        const { id, trigger, messageId } = context;
        // The application may modify its argument, which must not change the page.
        const prepared = await prepare?.({ ...context, messages: JSON.parse(JSON.stringify(context.messages)) });
        /** @type {{message?: UIMessage, messages?: UIMessage[]}} */
        const { message, messages, ...fields } = prepared?.body ?? context.body ?? {};
        const altered = findLastMessage([message ?? [], messages ?? []].flat(), context.messages);
        return { ...prepared, body: { id, ...fields, trigger, messageId, ...encode(altered) } };
      },
    });
    return openResponse(await transport.sendMessages({ ...request, abortSignal: undefined }));
  }

  /**
   * Open a replay of the newest answer, if there is one.
   * @param {AbortSignal} signal It has no effect once the response has been returned.
   */
  async resume(signal) {
    const opening = new AbortController();
    const abort = () => opening.abort();
    signal.addEventListener("abort", abort);
    try {
      const transport = new DefaultChatTransport({ ...this.#options, fetch: this.#fetch });
      const stream = await transport.reconnectToStream({ chatId: this.#options.id, abortSignal: opening.signal });
      return stream ? await openResponse(stream) : undefined;
    } finally {
      signal.removeEventListener("abort", abort);
    }
  }

  /**
   * @param {string} cursor The cursor of the previous history, or an empty string.
   * @param {AbortSignal} signal
   * @returns {Promise<History>}
   */
  async load(cursor, signal) {
    const httpResponse = await this.#request("", cursor ? { after: cursor } : {}, { method: "GET", signal });
    return httpResponse.json();
  }

  /**
   * Run one long poll, and return whether the chat has changed since a response or an update.
   * @param {string} responseId
   * @param {AbortSignal} signal
   */
  async waitForChange(responseId, signal) {
    const httpResponse = await this.#request("/changes", { after: responseId }, { method: "GET", signal });
    const newest = await httpResponse.json();
    return newest.responseId !== responseId;
  }

  /** @param {string} responseId */
  async stop(responseId) {
    const init = { ...createStopRequest(), keepalive: true };
    const httpResponse = await this.#request("/stop", { response_id: responseId }, init);
    if (httpResponse.status === 204) return;
    // A redirect to a login page ends with status 200, although the backend has not received the Stop.
    await httpResponse.body?.cancel();
    throw new Error(`cannot stop the answer: expected status 204, got ${httpResponse.status}`);
  }

  /**
   * @param {string} path
   * @param {Record<string, string>} parameters
   * @param {RequestInit & {headers?: Record<string, string>}} init
   */
  async #request(path, parameters, init) {
    const [root, apiQuery] = this.#api.split("?");
    const url = `${root.replace(/\/$/, "")}/${encodeURIComponent(this.#options.id)}${path}`;
    const query = [apiQuery, String(new URLSearchParams(parameters))].filter(Boolean).join("&");
    const givenHeaders = Object.fromEntries(new Headers(await resolve(this.#options.headers)));
    const headers = { ...givenHeaders, ...init.headers, accept: "application/json" };
    const credentials = await resolve(this.#options.credentials);
    return this.#fetch(query ? `${url}?${query}` : url, { ...init, headers, credentials });
  }

  /** @type {typeof fetch} */
  #fetch = async (url, init = {}) => {
    throwIfAborted(init.signal);
    const { fetch = globalThis.fetch } = this.#options;
    const onTimeout = () => closeDeadConnections(fetch, this.#api, init.credentials);
    const timeouts = { responseMs: RESPONSE_TIMEOUT_MS, onTimeout, failsOnPageHide: true };
    const httpResponse = await sendWithTimeouts((limited) => fetch(url, limited), init, timeouts);
    const isRouteMissing = this.#missingRoutes.detect(init.method ?? "GET", String(url), httpResponse);
    if (httpResponse.ok) {
      this.#missingRoutes.confirmServer();
      return httpResponse;
    }
    const message = (await httpResponse.text()) || `${init.method} ${url} failed with status ${httpResponse.status}`;
    throw Object.assign(new Error(message), { statusCode: isRouteMissing ? 502 : httpResponse.status });
  };
}

/** The routes of a shared chat, which only read. */
export class SharedChatRoutes extends ChatRoutes {
  /** @param {TransportOptions & {id: string}} options `id` is the share ID. */
  constructor(options) {
    const [root, query] = (options.api ?? DEFAULT_API).split("?");
    const path = `${root.replace(/\/$/, "")}/shared`;
    super({ ...options, api: query ? `${path}?${query}` : path });
  }

  /** @returns {Promise<never>} */
  async send() {
    throw Object.assign(new Error("A shared chat is read-only."), { statusCode: 403 });
  }

  async stop() {}
}

/**
 * Return the application's version of the page's last message, if it has one.
 * @param {UIMessage[]} prepared
 * @param {UIMessage[]} page
 * @throws {TypeError} The application has replaced it. The page's version may contain what the application has redacted.
 */
function findLastMessage(prepared, page) {
  const found = prepared.find(({ id }) => id === page.at(-1)?.id);
  const pageIds = new Set(page.map(({ id }) => id));
  if (!found && prepared.some(({ id }) => !pageIds.has(id))) {
    throw new TypeError("prepareSendMessagesRequest must return the last message with its id, or omit it");
  }
  return found;
}

/**
 * @param {ReadableStream<UIMessageChunk>} stream
 * @returns {Promise<OpenResponse>}
 */
async function openResponse(stream) {
  const reader = stream.getReader();
  const { value: start } = await reader.read();
  if (start?.type !== "start" || !start.messageId) {
    await reader.cancel();
    throw new Error(start?.type === "error" ? start.errorText : "The response does not contain an answer.");
  }
  const answer = { id: start.messageId, metadata: start.messageMetadata, parts: [] };
  return { answer: { ...answer, role: "assistant" }, start, reader };
}

/**
 * Return the value of an option that can be a function or a promise.
 * @template T
 * @param {T | PromiseLike<T> | (() => T | PromiseLike<T>)} option
 * @returns {Promise<T>}
 */
async function resolve(option) {
  return option instanceof Function ? option() : option;
}
