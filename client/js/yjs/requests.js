// The requests for one document, with retries.

import { sleep, throwIfAborted } from "../connection/abort.js";
import { backoffMs } from "../connection/backoff.js";
import { StreamingResponse } from "../connection/response.js";
import { getTransport } from "../connection/transport.js";
import { DocumentError } from "./errors.js";

/** @import { Connection } from "../connection/connect.js" */

/** A browser rejects `keepalive` requests above 64 KiB in total. */
const MAX_KEEPALIVE_BYTES = 1024;
const BINARY = { "content-type": "application/octet-stream" };

/** The client of one document. Its methods retry until they succeed, fail permanently or are stopped. */
export class DocumentClient {
  /** @type {Set<object>} The requests for the document's content whose last attempt has failed. */
  #failing = new Set();
  /**
   * Aborted and replaced when the live reads recover, because a request from before may hang on a dead connection.
   * `stop` aborts it too.
   */
  #recovery = new AbortController();
  #stopped = new AbortController();
  /** The ID of the document that was read first. Updates are stored only in that document. */
  #streamId = "";
  #connection;
  #transport;
  #label;
  #root;
  /** The document's URL, relative to the stream root. */
  #path;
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
    this.#root = root;
    this.#path = `../yjs/${service}/docs/${name}`;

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

  /** The ID of the document that was read. It is empty until the first read has succeeded. */
  get streamId() {
    return this.#streamId;
  }

  /** End all requests. */
  stop() {
    this.#stopped.abort();
    this.#recovery.abort();
  }

  /** Create the document, unless it exists. */
  async create() {
    await this.#request("create", new URLSearchParams(), { method: "PUT", headers: BINARY });
  }

  /** @param {Uint8Array<ArrayBuffer>} body */
  async append(body) {
    const headers = { ...BINARY, "stream-expected-id": this.#streamId };
    await this.#request("save", new URLSearchParams(), { method: "POST", headers, body });
  }

  /**
   * Read one page of the document or of its awareness stream, or start a live read.
   * @param {URLSearchParams} query
   */
  async read(query) {
    if (!query.has("live")) query.set("paged", "true");
    // A cached page could belong to a deleted document.
    const response = await this.#request("read", query, { cache: "no-store" });
    if (query.has("awareness")) return response;
    this.#streamId ||= response.headers.get("stream-id") ?? "";
    if (!this.#streamId) {
      const hint = "a proxy must forward it, and list it in Access-Control-Expose-Headers";
      throw new Error(`cannot read ${this.#label}: the response lacks the Stream-Id header (${hint})`);
    }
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
    return this.#send(query, init);
  }

  /**
   * @param {string} verb Describes the request in errors.
   * @param {URLSearchParams} query
   * @param {RequestInit} init
   */
  async #request(verb, query, init) {
    const stopped = this.#stopped.signal;
    try {
      for (let failures = 0; ; failures++) {
        throwIfAborted(stopped);
        const recovery = this.#recovery.signal;
        // The connection itself restarts a live read.
        const attemptSignal = query.has("live") ? stopped : recovery;
        let delayMs = backoffMs(failures);
        try {
          const response = await this.#send(query, init, attemptSignal);
          if (isSuccess(response)) return response;
          delayMs = Math.max(delayMs, 1000 * Number(response.headers.get("retry-after")) || 0);
          if (response.ok) throw new Error(`cannot ${verb} ${this.#label}: the response is not from a stream server`);
          const problem = await response.json().catch(() => null);
          // A multiplexed read has the error code of a plain stream.
          if (query.has("live") && problem?.error?.code === "not_found") problem.error.code = "document_not_found";
          throw new DocumentError(`${verb} ${this.#label}`, { ...problem?.error, status: response.status });
        } catch (error) {
          throwIfAborted(stopped);
          if (error instanceof DocumentError && !this.#transport.isTransient(error)) throw error;
          queueMicrotask(() => this.#transport.onRetry(/** @type {Error} */ (error)));
        }
        if (!query.has("awareness")) {
          this.#failing.add(init);
          this.#onChange();
          // A long-poll read would not reveal the recovery until the next update.
          query.delete("live");
        }
        await sleep(delayMs, recovery).catch(() => {});
      }
    } finally {
      if (this.#failing.delete(init)) this.#onChange();
    }
  }

  /**
   * Send one request. Receive the whole body, so that a broken response is retried too.
   * @param {URLSearchParams} query
   * @param {RequestInit} init
   * @param {AbortSignal} [signal]
   */
  async #send(query, init, signal) {
    const path = `${this.#path}?${query}`.replace(/\?$/, "");
    const url = new URL(path, this.#root).href;
    if (query.get("live") === "sse") return this.#connection.fetch(url, { ...init, signal: this.#stopped.signal });

    const request = new AbortController();
    const abort = () => request.abort(signal?.reason);
    signal?.addEventListener("abort", abort);
    const options = { ...init, signal: request.signal };
    try {
      // Yjs ignores an update that arrives twice.
      const response = await (init.method
        ? this.#transport.sendWithFailover(path, options, { isIdempotent: true })
        : this.#connection.fetch(url, options));
      return new StreamingResponse(new Uint8Array(await response.arrayBuffer()), response);
    } finally {
      signal?.removeEventListener("abort", abort);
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
