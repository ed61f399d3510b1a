// The requests for one document, with retries.

import { backoffMs } from "../connection/backoff.js";
import { getTransport } from "../connection/transport.js";
import { DocumentError } from "./errors.js";

/** @import { Connection } from "../connection/connect.js" */

/** A write is repeated after this time, plus the time to upload it at the minimum rate. Yjs ignores duplicates. */
const WRITE_TIMEOUT_MS = 10_000;
const MIN_UPLOAD_BYTES_PER_MS = 32;
/** A browser rejects `keepalive` requests above 64 KiB in total. */
const MAX_KEEPALIVE_BYTES = 1024;
const BINARY = { "content-type": "application/octet-stream" };

/** The client of one document. Its methods retry until they succeed, fail permanently or are stopped. */
export class DocumentClient {
  /** @type {Set<object>} The requests for the document's content whose last attempt has failed. */
  #failing = new Set();
  /** Aborted and replaced when the live reads recover. A request from before may hang on a dead connection. */
  #recovery = new AbortController();
  #stopped = new AbortController();
  /** @type {string | null} The ID of the document that was read first. Updates are stored only in that document. */
  #streamId = null;
  #connection;
  #transport;
  #label;
  #url;
  #onChange;

  /**
   * @param {Connection} connection
   * @param {string} service
   * @param {string} name
   * @param {() => void} onChange Called when `isFailing` may have changed.
   */
  constructor(connection, service, name, onChange) {
    this.#connection = connection;
    this.#transport = getTransport(connection);
    this.#label = `document ${service}/${name}`;
    this.#onChange = onChange;
    const root = this.#transport.roots.find((each) => each.endsWith("/v1/stream/"));
    if (!root) throw new TypeError("cannot locate Yjs documents: the connection's URL must end with /v1/stream/");
    this.#url = new URL(`../yjs/${service}/docs/${name}`, root).href;

    let wasReconnecting = connection.state === "reconnecting";
    this.#transport.watchState((state) => {
      if (wasReconnecting && state === "connected") {
        this.#recovery.abort(new Error("the request was sent before the connection recovered"));
        this.#recovery = new AbortController();
      }
      wasReconnecting = state === "reconnecting";
      onChange();
    }, this.#stopped.signal);
  }

  /** Whether a failure delays the document's reads or writes. */
  get isFailing() {
    return this.#failing.size > 0 || this.#connection.state === "reconnecting";
  }

  /** End all requests. */
  stop() {
    this.#stopped.abort();
  }

  /** Create the document, unless it exists. */
  async create() {
    await this.#request("create", new URLSearchParams(), { method: "PUT", headers: BINARY });
  }

  /** @param {Uint8Array<ArrayBuffer>} body */
  async append(body) {
    const headers = new Headers(BINARY);
    if (this.#streamId) headers.set("max-stream-id", this.#streamId);
    await this.#request("save", new URLSearchParams(), { method: "POST", headers, body });
  }

  /**
   * Read one page of the document or of its awareness stream, or start a live read.
   * @param {URLSearchParams} query
   * @param {AbortSignal | null} [signal]
   */
  async read(query, signal) {
    if (!query.has("live")) query.set("paged", "true");
    // A cached page could belong to a deleted document.
    const response = await this.#request("read", query, { cache: "no-store", signal });
    if (!query.has("awareness")) this.#streamId ??= response.headers.get("stream-id");
    return response;
  }

  /**
   * Publish an awareness update.
   * @param {URLSearchParams} query
   * @param {Uint8Array<ArrayBuffer>} body
   */
  publish(query, body) {
    // With `keepalive`, the update that announces a departure outlives the page.
    const init = { method: "POST", headers: BINARY, body, keepalive: body.length <= MAX_KEEPALIVE_BYTES };
    if (!this.#stopped.signal.aborted) return this.#request("publish the awareness state in", query, init);
    return this.#connection.fetch(`${this.#url}?${query}`, { ...init, signal: AbortSignal.timeout(WRITE_TIMEOUT_MS) });
  }

  /**
   * @param {string} verb Describes the request in errors.
   * @param {URLSearchParams} query
   * @param {RequestInit} init
   */
  async #request(verb, query, init) {
    const signals = [this.#stopped.signal, ...(init.signal ? [init.signal] : [])];
    try {
      for (let failures = 0; ; failures++) {
        for (const signal of signals) signal.throwIfAborted();
        const recovery = this.#recovery.signal;
        // The connection itself restarts a live read.
        const attemptSignals = query.has("live") ? signals : [...signals, recovery];
        let delayMs = backoffMs(failures);
        try {
          const response = await this.#send(query, init, attemptSignals);
          if (isSuccess(response)) return response;
          delayMs = Math.max(delayMs, 1000 * Number(response.headers.get("retry-after")) || 0);
          if (response.ok) throw new Error(`cannot ${verb} ${this.#label}: the response is not from a stream server`);
          const problem = await response.json().catch(() => null);
          throw new DocumentError(`${verb} ${this.#label}`, { ...problem?.error, status: response.status });
        } catch (error) {
          for (const signal of signals) signal.throwIfAborted();
          if (error instanceof DocumentError && !this.#transport.isTransient(error)) throw error;
          queueMicrotask(() => this.#transport.onRetry(/** @type {Error} */ (error)));
        }
        if (!query.has("awareness")) {
          this.#failing.add(init);
          this.#onChange();
          // A long-poll read would not reveal the recovery until the next update.
          query.delete("live");
        }
        await sleep(delayMs, [...signals, recovery]);
      }
    } finally {
      if (this.#failing.delete(init)) this.#onChange();
    }
  }

  /**
   * Send one request. Receive the whole body, so that a broken response is retried too.
   * @param {URLSearchParams} query
   * @param {RequestInit} init
   * @param {AbortSignal[]} signals
   */
  async #send(query, init, signals) {
    const url = `${this.#url}?${query}`.replace(/\?$/, "");
    // The provider ends an event stream with its own signal.
    if (query.get("live") === "sse") return this.#connection.fetch(url, init);

    const request = new AbortController();
    const unlink = onAbort(signals, (reason) => request.abort(reason));
    const { root } = this.#transport;
    const bodyBytes = init.body instanceof Uint8Array ? init.body.length : 0;
    const timeoutMs = Math.round(WRITE_TIMEOUT_MS + bodyBytes / MIN_UPLOAD_BYTES_PER_MS);
    const onTimeout = () => {
      this.#transport.failOver(root);
      request.abort(new Error(`${root} did not respond to a write within ${timeoutMs} ms`));
    };
    // The connection limits the silence of reads.
    const timer = init.method ? setTimeout(onTimeout, timeoutMs) : undefined;
    try {
      const response = await this.#connection.fetch(url, { ...init, signal: request.signal });
      const body = await response.arrayBuffer();
      return new Response(body.byteLength > 0 ? body : null, response);
    } finally {
      clearTimeout(timer);
      unlink();
    }
  }
}

/**
 * Return whether a stream server has accepted a request. A captive portal also responds with 200.
 * @param {Response} response
 */
function isSuccess({ ok, headers }) {
  return ok && (headers.has("stream-next-offset") || headers.get("content-type")?.startsWith("text/event-stream"));
}

/**
 * Call `listener` when one of the signals is aborted. Return a function that removes it.
 * @param {AbortSignal[]} signals
 * @param {(reason: unknown) => void} listener
 */
function onAbort(signals, listener) {
  const notify = () => listener(signals.find((signal) => signal.aborted)?.reason);
  for (const signal of signals) signal.addEventListener("abort", notify);
  return () => {
    for (const signal of signals) signal.removeEventListener("abort", notify);
  };
}

/**
 * Wait for a time, or until one of the signals is aborted.
 * @param {number} delayMs
 * @param {AbortSignal[]} signals
 * @returns {Promise<void>}
 */
async function sleep(delayMs, signals) {
  if (signals.some((signal) => signal.aborted)) return;
  return new Promise((resolve) => {
    const timer = setTimeout(wake, delayMs);
    const unlink = onAbort(signals, wake);
    function wake() {
      clearTimeout(timer);
      unlink();
      resolve();
    }
  });
}
