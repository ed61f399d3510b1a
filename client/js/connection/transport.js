// HTTP requests with credentials and failover.

import { ConnectionLimitMonitor } from "./connection-limit.js";
import { isPlainAppend, MISSING_ROUTE_TEXT } from "./missing-route.js";
import { toErrorResponse } from "./response.js";
import { closeDeadConnections, sendWithTimeouts } from "./timeouts.js";
import { TokenCache } from "./token-cache.js";

/** @import { Connection, ConnectionState, Options } from "./connect.js" */
/** @import { ReadError } from "./errors.js" */
/** @import { MissingRouteDetector } from "./missing-route.js" */
/** @import { Multiplexer } from "./multiplexer.js" */

/** The key of a connection's transport. It is global, because the connection may come from the bundle on a node. */
export const TRANSPORT = Symbol.for("durable-streams-cluster.transport");

/** The server holds a read for up to 15 seconds during an election. */
const READ_TIMEOUTS = { responseMs: 20_000 };
/** A live read that is not multiplexed can also be silent for a long poll, which lasts 30 seconds by default. */
const LIVE_READ_TIMEOUTS = { responseMs: 45_000, silenceMs: 45_000 };
const IDEMPOTENT_WRITE_TIMEOUTS = { responseMs: 10_000 };
const LOGGED_OUT = { status: 401, code: "logged_out", message: "the user is logged out" };
const MISSING_ROUTE = { status: 502, code: "http_error", message: MISSING_ROUTE_TEXT };

/** The sender of HTTP requests. It chooses the server and adds the token. */
export class Transport {
  /** The time until which live reads use plain requests. */
  fallbackUntil = 0;
  hasMultiplexed = false;
  /** The limit on the entries of one multiplexed request. It is lowered once a large request has been blocked. */
  maxBodyBytes = Infinity;
  /** @type {Set<Multiplexer>} */
  multiplexers = new Set();
  /** @type {ConnectionState} */
  #reportedState = "idle";
  /** @type {Set<(state: ConnectionState) => void>} */
  #stateListeners = new Set();
  #connectionLimit = new ConnectionLimitMonitor(this);
  #options;
  #tokens;

  /**
   * @param {Options} options
   * @param {MissingRouteDetector} missingRoutes
   */
  constructor(options, missingRoutes) {
    this.#options = options;
    this.missingRoutes = missingRoutes;
    this.roots = [options.url].flat().map((url) => resolveUrl(url).replace(/\/?$/, "/"));
    this.root = this.roots[0];
    // Bound now, so that the application can replace the global function with the connection's.
    this.fetch = (options.fetch ?? fetch).bind(globalThis);
    this.onRetry = options.onRetry ?? console.warn;
    this.#tokens = options.token && new TokenCache(options.token);
  }

  /** @returns {ConnectionState} */
  get state() {
    const states = Array.from(this.multiplexers, (multiplexer) => multiplexer.state);
    if (states.length === 0) return this.#tokens?.isLoggedOut ? "logged-out" : "idle";
    if (states.includes("reconnecting")) return "reconnecting";
    return states.includes("connecting") ? "connecting" : "connected";
  }

  /** Tell the application if the state has changed. The call is deferred, so that an exception cannot stop a read. */
  reportState() {
    queueMicrotask(() => {
      const { state } = this;
      if (state === this.#reportedState) return;
      this.#reportedState = state;
      for (const listener of this.#stateListeners) listener(state);
      this.#options.onStateChange?.(state);
    });
  }

  /**
   * Pass each new state to another part of this package, until `signal` is aborted.
   * @param {(state: ConnectionState) => void} listener
   * @param {AbortSignal} signal
   */
  watchState(listener, signal) {
    this.#stateListeners.add(listener);
    signal.addEventListener("abort", () => this.#stateListeners.delete(listener));
  }

  /**
   * Return whether a request with these headers gets its credentials from the application's token function.
   * @param {HeadersInit} [headers]
   */
  usesToken(headers) {
    return Boolean(this.#tokens) && !new Headers(headers).has("authorization");
  }

  /**
   * Return whether a read with these headers may succeed if it is repeated.
   * @param {Pick<ReadError, "status" | "code">} error
   * @param {HeadersInit} [headers]
   */
  isTransient({ status, code }, headers) {
    // The token function may have returned an error page. Only `null` means that no better token will follow.
    if (status === 401) return code !== "logged_out" && this.usesToken(headers);
    return status === 408 || status === 429 || (status >= 500 && status !== 501);
  }

  /**
   * Return a URL relative to the stream root, or undefined if it names neither a stream nor a Yjs document.
   * @param {string | URL} url
   */
  toRelative(url) {
    const href = resolveUrl(url).split("#")[0];
    for (const root of this.roots) {
      if (href.startsWith(root)) return href.slice(root.length);
      const yjsRoot = root.replace(/\/v1\/stream\/$/, "/v1/yjs/");
      if (href.startsWith(yjsRoot)) return `../yjs/${href.slice(yjsRoot.length)}`;
    }
  }

  /** Ask for a token with the user's current permissions. If that fails, report it and keep the previous token. */
  async renewToken() {
    await this.#tokens?.renew().catch(this.onRetry);
  }

  /** @param {string} failedRoot Concurrent failures of one server advance only once. */
  failOver(failedRoot) {
    if (this.root === failedRoot) this.root = this.roots[(this.roots.indexOf(failedRoot) + 1) % this.roots.length];
  }

  /**
   * Prepare the retry of a request that has timed out.
   * @param {string} root
   */
  closeDeadConnections(root, credentials = this.#options.credentials) {
    closeDeadConnections(this.fetch, root, credentials);
  }

  /**
   * Check that the multiplexed reads leave a connection for other requests.
   * @param {string} root
   */
  checkConnectionLimit(root, credentials = this.#options.credentials) {
    this.#connectionLimit.check(root, credentials);
  }

  /**
   * Send a request. Repeat only a read on the other servers, because a failed write may have been applied.
   * @param {string} url
   * @param {RequestInit} init
   * @param {{isIdempotent?: boolean}} [options] An idempotent write has a timeout, because its caller can repeat it.
   */
  async sendWithFailover(url, init, { isIdempotent = false } = {}) {
    const isRead = /^(GET|HEAD)$/i.test(init.method ?? "GET");
    const isRepeatable = isIdempotent || !isPlainAppend(init.method ?? "GET", new Headers(init.headers));
    let timeouts = isIdempotent ? IDEMPOTENT_WRITE_TIMEOUTS : undefined;
    if (isRead) timeouts = new URL(this.root + url).searchParams.has("live") ? LIVE_READ_TIMEOUTS : READ_TIMEOUTS;
    for (let attemptsLeft = isRead ? this.roots.length - 1 : 0; ; attemptsLeft--) {
      const root = this.root;
      try {
        const send = (/** @type {RequestInit} */ options) => this.send(root + url, options, { isRepeatable });
        const onTimeout = () => this.closeDeadConnections(root, init.credentials);
        const response = await (timeouts ? sendWithTimeouts(send, init, { ...timeouts, onTimeout }) : send(init));
        if (![502, 503, 504].includes(response.status)) return response;
        this.failOver(root);
        if (attemptsLeft === 0) return response;
        await response.body?.cancel();
      } catch (error) {
        if (init.signal?.aborted) throw error;
        this.failOver(root);
        if (attemptsLeft === 0) throw error;
      }
    }
  }

  /**
   * Send a request to one server. If the request is repeatable, replace a proxy's 404 with a 502.
   * @param {string} href
   * @param {RequestInit} init
   * @param {{isRepeatable: boolean}} options
   */
  async send(href, init, { isRepeatable }) {
    const response = await this.#sendWithToken(href, init);
    const isRouteMissing = this.missingRoutes.detect(init.method ?? "GET", href, response);
    if (!isRouteMissing || !isRepeatable) return response;
    await response.body?.cancel();
    return toErrorResponse(MISSING_ROUTE);
  }

  /**
   * Send a request. After a 401 or 403, which means that nothing was applied, repeat it once with a new token.
   * @param {string} href
   * @param {RequestInit} init
   */
  async #sendWithToken(href, init) {
    const url = new URL(href);
    const headers = new Headers(init.headers);
    const credentials = init.credentials ?? this.#options.credentials;
    const tokens = this.usesToken(headers) && !url.searchParams.has("access_token") ? this.#tokens : undefined;
    for (let mayRepeat = !(init.body instanceof ReadableStream); ; mayRepeat = false) {
      const token = await tokens?.get();
      this.reportState();
      if (token === null) return toErrorResponse(LOGGED_OUT);
      if (token) headers.set("authorization", `Bearer ${token}`);
      const response = await this.fetch(url.href, { ...init, headers, credentials });
      if (!token || (response.status !== 401 && response.status !== 403)) return response;
      if (response.status === 401) tokens?.discard(token);
      if (!mayRepeat) return response;
      if (response.status === 403) await this.renewToken();
      await response.body?.cancel();
    }
  }
}

/**
 * @param {Connection} connection
 * @returns {Transport}
 */
export function getTransport(connection) {
  const transport = /** @type {any} */ (connection)?.[TRANSPORT];
  if (!transport) throw new TypeError("connection must be the result of connect()");
  return transport;
}

/** @param {string | URL} url */
function resolveUrl(url) {
  return new URL(url, globalThis.document?.baseURI ?? globalThis.location?.href).href;
}
