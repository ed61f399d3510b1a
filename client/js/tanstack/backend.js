// The HTTP requests of a TanStack AI page.
import { sleep } from "../connection/abort.js";
import { MissingRouteDetector } from "../connection/missing-route.js";
import { closeDeadConnections, sendWithTimeouts } from "../connection/timeouts.js";
import { connect, ReadError } from "../durable-streams.js";
import { encodeReferences } from "../references.js";
import { createStopRequest } from "../stop-request.js";
import { COMPACTED, customName, listShown, MESSAGES_REPLACED } from "./events.js";

/** @import { Options } from "../durable-streams.js" */
/** @import { ChatEvent, Message } from "./events.js" */

/**
 * The state from which a page follows a chat.
 * @typedef {object} History
 * @property {Message[]} messages
 * @property {ChatEvent[]} [events] The events between the messages and `offset`, which the page replays.
 * @property {string} path
 * @property {string} offset
 * @property {string} lastResponseId The latest response that starts before `events` and `offset`.
 * @property {string} responseId The chat's latest response.
 * @property {boolean} isPending Whether that response is in flight or waits for a page.
 * @property {boolean} [isOwnResponse] False if that response belongs to another user.
 * @property {"running" | "complete" | "unfinished"} [answerState] A stopped answer counts as complete.
 * @property {string} [user] The page's user, by which it recognizes its later responses.
 * @property {string[]} requestIds The requests of the most recent responses, oldest first.
 * @property {string} [error] The text with which the latest response has failed before `offset`.
 * @property {string} [previousResponseId] In a reply, the response before the one that the request has started.
 */

/**
 * A position in a chat's stream. It is idle if no response is in flight there.
 * @typedef {{path: string, offset: string, isIdle: boolean}} Position
 */

const RETRY_MS = 1000;
/** The backend holds a long poll for up to 15 seconds. */
const RESPONSE_TIMEOUT_MS = 30_000;
const VISIBILITY_CHECK_MS = 250;
const GONE_STATUSES = [404, 409, 410];

/** The client of one chat's routes. */
export class Backend {
  #api;
  #options;
  #streams;
  #missingRoutes = new MissingRouteDetector();
  /** @type {History | undefined} The latest history. The backend omits the messages that are unchanged since then. */
  #cached;

  /**
   * @param {string} api
   * @param {Partial<Options>} options
   */
  constructor(api, options) {
    this.#api = api;
    this.#options = options;
    this.#streams = options.url ? connect({ ...options, url: options.url }) : undefined;
  }

  /** The latest response whose question is in the latest history. */
  get cachedResponseId() {
    return this.#cached?.lastResponseId ?? "";
  }

  /** @param {AbortSignal} [signal] */
  loadHistory(signal) {
    return this.#fetchHistory((after) => {
      const query = after ? `?${new URLSearchParams({ after })}` : "";
      return this.#call(this.#api + query, { signal });
    });
  }

  /**
   * Start a response, and return the history before it. The request refers to the messages of the latest history.
   * @param {{messages: Message[], [field: string]: unknown}} fields
   * @param {Record<string, string>} [extraHeaders]
   */
  send(fields, extraHeaders) {
    const headers = { ...extraHeaders, "content-type": "application/json" };
    return this.#fetchHistory((after) => {
      const change = encodeReferences(fields.messages, listSettled(this.#cached?.messages ?? []), isUnchanged);
      const body = JSON.stringify({ ...fields, ...change, after });
      return this.#call(this.#api, { method: "POST", headers, body });
    });
  }

  /** @param {string} responseId */
  async stop(responseId) {
    const httpResponse = await this.#call(`${this.#api}/stop/${responseId}`, createStopRequest());
    if (httpResponse.status === 204) return;
    // The reply is not the backend's. For example, the request was redirected to a login page.
    await httpResponse.body?.cancel();
    throw new Error(`the stop request got status ${httpResponse.status} instead of 204`);
  }

  /**
   * Wait for the events after an offset.
   * @param {Position} position
   * @param {AbortSignal} signal
   */
  async readEvents(position, signal) {
    const httpResponse = await this.#poll(position, signal);
    const events = await parseEvents(httpResponse);
    const nextOffset = httpResponse.headers.get("stream-next-offset") ?? position.offset;
    return { events, nextOffset, isClosed: httpResponse.headers.has("stream-closed") };
  }

  /**
   * Pause the polls of a hidden tab, because a browser opens only six connections to a host over HTTP/1.1.
   * @param {AbortSignal} signal
   */
  async pauseWhileHidden(signal) {
    while (!this.#streams && globalThis.document?.hidden) await sleep(VISIBILITY_CHECK_MS, signal);
  }

  /**
   * Repeat an operation until it succeeds, fails permanently or is aborted.
   * @template T
   * @param {() => Promise<T>} operation
   * @param {AbortSignal} [signal]
   */
  async retry(operation, signal) {
    const { onRetry = console.warn } = this.#options;
    for (;;) {
      try {
        return await operation();
      } catch (error) {
        if (signal?.aborted || !isTemporary(error)) throw error;
        onRetry(/** @type {Error} */ (error));
        await sleep(RETRY_MS, signal);
      }
    }
  }

  /**
   * @param {(after: string | undefined) => Promise<Response>} request
   * @returns {Promise<History>}
   */
  async #fetchHistory(request) {
    const base = this.#cached;
    const httpResponse = await request(base?.lastResponseId);
    /** @type {History & {keep: number}} */
    const { keep, ...history } = await httpResponse.json();
    const kept = base?.messages.slice(0, keep) ?? [];
    this.#cached = { ...history, messages: [...kept, ...history.messages] };
    // TanStack AI modifies some of the parts that it receives.
    return structuredClone(this.#cached);
  }

  /**
   * @param {Position} position
   * @param {AbortSignal} signal
   */
  #poll({ path, offset, isIdle }, signal) {
    const query = new URLSearchParams({ offset, live: "long-poll" });
    if (!this.#streams) {
      if (isIdle) query.set("idle", "true");
      return this.#call(`${this.#api}/events?${query}`, { signal });
    }
    const root = String([this.#options.url].flat()[0]).replace(/\/?$/, "/");
    const url = root + path.split("/").map(encodeURIComponent).join("/");
    return this.#streams.fetch(`${url}?${query}`, { signal });
  }

  /**
   * Send a request to the backend. On a dead network, it fails after a timeout, and its retry gets a new connection.
   * @param {string} url
   * @param {RequestInit} init
   */
  async #call(url, init) {
    const { credentials, fetch = globalThis.fetch } = this.#options;
    const timeouts = {
      responseMs: RESPONSE_TIMEOUT_MS,
      onTimeout: () => closeDeadConnections(fetch, this.#api, credentials),
      failsOnPageHide: true,
    };
    const httpResponse = await sendWithTimeouts((limited) => fetch(url, limited), { credentials, ...init }, timeouts);
    if (this.#missingRoutes.detect(init.method ?? "GET", url, httpResponse)) {
      throw new ReadError({ status: 502, message: (await httpResponse.text()) || undefined });
    }
    if (httpResponse.ok) this.#missingRoutes.confirmServer();
    return checkStatus(httpResponse);
  }
}

/** The client of a shared chat's routes, which only reads. */
export class SharedBackend extends Backend {
  /**
   * @param {string} api The handler's URL.
   * @param {string} shareId
   * @param {Partial<Options>} options
   */
  constructor(api, shareId, options) {
    // A visitor has no token for the owner's streams.
    super(`${api.replace(/\/$/, "")}/shared/${encodeURIComponent(shareId)}`, { ...options, url: undefined });
  }

  /** @returns {Promise<never>} */
  async send() {
    throw new ReadError({ status: 403, message: "A shared chat is read-only." });
  }

  async stop() {}
}

/** @param {unknown} error */
export function isTemporary(error) {
  return !(error instanceof ReadError) || error.status >= 500 || error.status === 429;
}

/**
 * Return whether a read has failed because its chat was deleted, has expired or is no longer shared.
 * @param {unknown} error
 */
export function isChatGone(error) {
  return error instanceof ReadError && error.code !== "stream_closed" && GONE_STATUSES.includes(error.status);
}

/**
 * Return the messages of a history that a page shows, up to the last question. Its response can change the others.
 * @param {Message[]} messages
 */
function listSettled(messages) {
  const shown = listShown(messages);
  return shown.slice(0, shown.map(({ role }) => role).lastIndexOf("user") + 1);
}

/**
 * Return whether a message adds nothing to the stored one. The backend takes only the content of questions from a page.
 * @param {Message} message
 * @param {Message} stored
 */
function isUnchanged(message, stored) {
  if (message.role !== stored.role) return false;
  if (message.role !== "user") return true;
  return JSON.stringify([message.parts, message.metadata]) === JSON.stringify([stored.parts, stored.metadata]);
}

/**
 * @param {Response} httpResponse
 * @returns {Promise<ChatEvent[]>}
 */
async function parseEvents(httpResponse) {
  if (httpResponse.status === 410) {
    // A compaction has removed the offset, or the chat was created again. This event makes the page load the history.
    await httpResponse.body?.cancel();
    return [{ type: "CUSTOM", name: MESSAGES_REPLACED }];
  }
  await checkStatus(httpResponse);
  /** @type {ChatEvent[]} */
  const events = httpResponse.status === 204 ? [] : await httpResponse.json();
  return events.filter((event) => customName(event) !== COMPACTED);
}

/** @param {Response} httpResponse */
async function checkStatus(httpResponse) {
  if (httpResponse.ok) return httpResponse;
  throw new ReadError({ status: httpResponse.status, message: (await httpResponse.text()) || undefined });
}
