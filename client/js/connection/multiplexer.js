// Multiplexed reads: any number of live reads on one HTTP request. See docs/reference/multiplexed-reads.md.

import { throwIfAborted } from "./abort.js";
import { backoffMs } from "./backoff.js";
import { ReadError } from "./errors.js";
import { StreamRead } from "./fetch.js";
import { isPageCached, watchPageCache } from "./page-cache.js";
import { PrefixMember, PrefixRead } from "./prefix.js";
import { ENTRY_OVERHEAD, MAX_BUFFERED } from "./read.js";
import { createEventParser } from "./sse.js";
import { SILENCE_TIMEOUT_MS } from "./timeouts.js";

/** @import { ConnectionState } from "./connect.js" */
/** @import { Entry } from "./read.js" */
/** @import { EventRead } from "./stream.js" */
/** @import { Transport } from "./transport.js" */

/** A request is reopened once its reads have not changed for this long, but at the latest after the maximum. */
const DEBOUNCE_MS = 50;
const MAX_DEBOUNCE_MS = 500;
/** A response that ends sooner counts as a failure. */
const MIN_HEALTHY_MS = 1000;
const WATCHDOG_INTERVAL_MS = 1000;
const CONNECT_TIMEOUT_MS = 10_000;
/** The size of the entries of one request behind a firewall that rejects bodies above 8 KiB. */
const SMALL_BODY_BYTES = 8000;
/** The server's limit `reads_per_request`. */
const MAX_READS = 1000;
/** The share of its entries that a request keeps after it has hit that limit. The rest is room for new streams. */
const KEPT_SHARE = 0.9;
/** How long a read may report 503 before the request moves to the next URL. */
const UNAVAILABLE_TIMEOUT_MS = 5000;
/** How long live reads use plain requests after a server has refused a multiplexed read. */
const FALLBACK_MS = 60_000;

/**
 * A multiplexed request. It is reopened whenever it ends or a read is added.
 *
 * Each set of credentials has one, or several if it has too many reads or a firewall limits the size of a request.
 */
export class Multiplexer {
  /** @type {ConnectionState} */
  state = "connecting";
  /** The stream root of the latest request. */
  root = "";
  /**
   * By ID. IDs are not reused, so a removed read gets no events.
   * @type {Map<string, StreamRead | EventRead | PrefixRead | PrefixMember>}
   */
  #reads = new Map();
  /** The sum of the reads' `entryBytes`. */
  #bodyBytes = 0;
  #maxReads = MAX_READS;
  /** Whether the server has refused a read of the current request as one too many. */
  #isOverfull = false;
  /** The reads whose ID is lower were part of a request that the server accepted. */
  #firstNewId = 0;
  #nextId = 0;
  /** @type {WeakSet<object>} The reads that have caused a renewal of the token, and have not succeeded since. */
  #forbiddenReads = new WeakSet();
  #failures = 0;
  #request = new AbortController();
  #isConnecting = false;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #maxDebounceTimer;
  #onOnline = () => this.#open();
  #unwatchPageCache = watchPageCache(() => this.#open());
  #transport;
  #init;

  /**
   * @param {Transport} transport
   * @param {string} key Identifies the credentials.
   * @param {RequestInit} init
   */
  constructor(transport, key, init) {
    const headers = new Headers(init.headers);
    headers.set("content-type", "application/json");
    this.#transport = transport;
    this.#init = { ...init, method: "POST", headers };
    this.key = key;
    globalThis.addEventListener?.("online", this.#onOnline);
    transport.multiplexers.add(this);
    transport.reportState();
  }

  get readCount() {
    return this.#reads.size;
  }

  /** @param {number} entryBytes */
  hasRoomFor(entryBytes) {
    return this.#reads.size < this.#maxReads && this.#bodyBytes + entryBytes <= this.#transport.maxBodyBytes;
  }

  /** @param {ReadError} error The error with which all reads end. */
  fail(error) {
    for (const read of [...this.#reads.values()]) read.end(error);
  }

  /**
   * Add a read, and return a function that removes it. The multiplexer ends with its last read.
   * @param {any} read An instance of a subclass of `Entry`.
   */
  add(read) {
    const id = String(this.#nextId++);
    this.#reads.set(id, read);
    this.#bodyBytes += read.entryBytes;
    // The first read has no request to replace, so it is not debounced.
    const delayMs = id === "0" ? 0 : DEBOUNCE_MS;
    // On a slow network, a series of new reads would otherwise abort every request before its response.
    if (!this.#isConnecting) this.#reopenSoon(delayMs);
    return () => {
      this.#reads.delete(id);
      this.#bodyBytes -= read.entryBytes;
      if (this.#reads.size > 0) return;
      this.#abort();
      globalThis.removeEventListener?.("online", this.#onOnline);
      this.#unwatchPageCache();
      this.#transport.multiplexers.delete(this);
      this.#transport.reportState();
    };
  }

  /** @param {ConnectionState} state */
  #setState(state) {
    if (state === this.state) return;
    this.state = state;
    this.#transport.reportState();
  }

  #reopenSoon(delayMs = DEBOUNCE_MS) {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.#open(), delayMs);
    this.#maxDebounceTimer ??= setTimeout(() => this.#open(), Math.max(delayMs, MAX_DEBOUNCE_MS));
  }

  #abort() {
    clearTimeout(this.#timer);
    clearTimeout(this.#maxDebounceTimer);
    this.#maxDebounceTimer = undefined;
    this.#request.abort();
  }

  /** Replace the request with one that has the current reads and offsets, and serve it until it ends. */
  async #open() {
    this.#abort();
    // A cached page must hold no connection. This method runs again when the page is restored.
    if (isPageCached()) return;
    const request = new AbortController();
    this.#request = request;
    const transport = this.#transport;
    const { root } = transport;
    this.root = root;
    this.#isOverfull = false;
    const startedAt = Date.now();
    /** @type {Health} */
    const health = { deadline: startedAt + CONNECT_TIMEOUT_MS, unavailableSince: new Map() };

    /** @param {Error} [error] */
    const retry = (error) => {
      if (request.signal.aborted) return;
      this.#abort();
      this.#isConnecting = false;
      this.#failures = Date.now() - startedAt < MIN_HEALTHY_MS ? this.#failures + 1 : 0;
      if (error || this.#failures > 0) {
        transport.failOver(root);
        this.#setState("reconnecting");
      }
      this.#reopenSoon(backoffMs(this.#failures));
      // A browser reports a server whose CORS policy forbids the request like one that is unreachable.
      if (!transport.hasMultiplexed && error instanceof TypeError && this.#failures > 2 * transport.roots.length) {
        this.#fallBack();
      }
      if (!error) return;
      for (const read of this.#reads.values()) read.handleRetry(error);
      transport.onRetry(error);
    };

    // Timers stop while the device sleeps, but the wall clock does not, so this also fires right after waking.
    const watchdog = setInterval(() => {
      const [unavailableSince = Infinity] = health.unavailableSince.values();
      if (Date.now() > health.deadline) {
        retry(new Error(`${root} does not respond`));
        transport.closeDeadConnections(root, this.#init.credentials);
        transport.checkConnectionLimit(root, this.#init.credentials);
      }
      if (Date.now() > unavailableSince + UNAVAILABLE_TIMEOUT_MS && transport.roots.length > 1) {
        retry(new Error(`${root} cannot serve some of the streams`));
      }
    }, WATCHDOG_INTERVAL_MS);
    request.signal.addEventListener("abort", () => clearInterval(watchdog));

    try {
      const body = await this.#connect(root, request.signal);
      if (body) await this.#receive(body, health, request.signal);
      retry();
    } catch (error) {
      retry(/** @type {Error} */ (error));
    }
  }

  /**
   * Send the request and return the response body. If the server refuses it permanently, end the reads instead.
   * @param {string} root
   * @param {AbortSignal} signal
   */
  async #connect(root, signal) {
    this.#isConnecting = true;
    const body = this.#createBody();
    const nextId = this.#nextId;
    const response = await this.#post(root, body, signal);
    throwIfAborted(signal);
    const { status } = response;
    if (status === 200 && response.headers.get("content-type")?.startsWith("text/event-stream")) {
      this.#transport.hasMultiplexed = true;
      this.#transport.missingRoutes.confirmServer();
      this.#isConnecting = false;
      this.#firstNewId = nextId;
      this.#setState("connected");
      if (this.#nextId > nextId) this.#reopenSoon();
      this.#transport.checkConnectionLimit(root, this.#init.credentials);
      return response.body;
    }
    const problem = await response.json().catch(() => null);
    throwIfAborted(signal);
    // A 404 for the whole request must not look like that of a missing stream.
    const wrongRoot = { message: `${root} is not the stream root of a server with multiplexed reads` };
    const error = new ReadError({ ...(status === 404 ? wrongRoot : problem?.error), status });
    if (this.#transport.isTransient(error, this.#init.headers)) throw error;
    if (status !== 401 && error.code !== "bad_request" && this.#isLarge(body)) throw this.#limitBodies(body, error);
    const newReads = [...this.#reads].filter(
      ([id, read]) => Number(id) >= this.#firstNewId && !(read instanceof PrefixMember),
    );
    if ((status === 400 || status === 413) && this.#transport.hasMultiplexed && newReads.length > 0) {
      // One of the new reads is invalid. A plain request shows whether it is a given stream.
      for (const [, read] of newReads) read.end(read instanceof StreamRead ? undefined : error);
      return;
    }
    if (status !== 401) this.#fallBack();
    this.fail(error);
  }

  /** Return the body of the next request. The reads that do not fit move to other multiplexers. */
  #createBody() {
    for (const read of [...this.#reads.values()]) if (read instanceof PrefixRead) read.prepareRequest();
    const reads = [...this.#reads.values()];
    this.#bodyBytes = 0;
    for (const read of reads) this.#bodyBytes += read.measureEntry();
    for (const read of reads.slice(1).reverse()) {
      if (this.#reads.size <= this.#maxReads && this.#bodyBytes <= this.#transport.maxBodyBytes) break;
      read.move();
    }
    /** @type {{streams: object[], prefixes: object[]}} */
    const entries = { streams: [], prefixes: [] };
    for (const [id, read] of this.#reads) {
      entries[read instanceof PrefixRead ? "prefixes" : "streams"].push({ id, ...read.toEntry() });
    }
    return JSON.stringify(entries);
  }

  /**
   * Send a request. A firewall's rejection looks like a network error if it has no CORS headers or resets the
   * connection. It differs from an outage in that an empty request gets a response, while the large one fails again.
   * @param {string} root
   * @param {string} body
   * @param {AbortSignal} signal
   */
  async #post(root, body, signal) {
    const url = `${root}?live=sse`;
    /** @param {string} text */
    const send = (text) => this.#transport.send(url, { ...this.#init, body: text, signal }, { isRepeatable: true });
    /** @param {unknown} error */
    const mayBeBlocked = (error) => error instanceof TypeError && !signal.aborted && this.#isLarge(body);
    try {
      return await send(body);
    } catch (error) {
      if (!mayBeBlocked(error)) throw error;
      const probe = await send("{}");
      await probe.body?.cancel();
      if (probe.status >= 500) throw error;
    }
    return send(body).catch((error) => {
      throw mayBeBlocked(error) ? this.#limitBodies(body, error) : error;
    });
  }

  /** @param {string} body */
  #isLarge(body) {
    return body.length > SMALL_BODY_BYTES + 2 * ENTRY_OVERHEAD && this.#reads.size > 1;
  }

  /**
   * Divide the reads among small requests from now on, and return the error to report. This is not the default,
   * because a browser has only six HTTP/1.1 connections.
   * @param {string} body
   * @param {unknown} cause
   */
  #limitBodies(body, cause) {
    this.#transport.maxBodyBytes = SMALL_BODY_BYTES;
    return new Error(`a request of ${body.length} bytes was blocked; using several smaller requests`, { cause });
  }

  /**
   * Return whether a new token may resolve the error of a read.
   * @param {object} read
   * @param {{status: number}} error
   */
  #mayRenewFor(read, { status }) {
    return status === 403 && this.#transport.usesToken(this.#init.headers) && !this.#forbiddenReads.has(read);
  }

  /**
   * Repeat a forbidden read with a new token. The other reads continue while the token function runs.
   * @param {object} read
   */
  async #renewToken(read) {
    await this.#transport.renewToken();
    this.#forbiddenReads.add(read);
    if (this.#reads.size === 0) return;
    // The current request may have the old token, and its next 403 would be final.
    this.#abort();
    this.#reopenSoon();
  }

  /**
   * Handle an error that the server retries within the response.
   * @param {Entry} read
   * @param {ReadError} error
   * @param {string} [streamUrl]
   */
  #handleRetry(read, error, streamUrl) {
    if (error.limit !== "reads_per_request") {
      read.handleRetry(error, streamUrl);
      this.#transport.onRetry(error);
      return;
    }
    // The streams that a prefix has discovered get entries in the next request, and those that do not fit move.
    if (!this.#isOverfull) this.#maxReads = Math.max(Math.floor(this.#maxReads * KEPT_SHARE), 1);
    this.#isOverfull = true;
    this.#reopenSoon();
  }

  /** End the reads of `fetch` without an error, which makes their callers send plain requests. */
  #fallBack() {
    this.#transport.fallbackUntil = Date.now() + FALLBACK_MS;
    for (const read of [...this.#reads.values()]) if (read instanceof StreamRead) read.end();
  }

  /**
   * Pass the events of a response to their reads.
   * @typedef {{deadline: number, unavailableSince: Map<string, number>}} Health
   * @param {ReadableStream<Uint8Array>} body
   * @param {Health} health
   * @param {AbortSignal} signal
   */
  async #receive(body, health, signal) {
    const reader = body.getReader();
    const parse = createEventParser();
    // A data event is held until its control event, so that the data and the offset advance together.
    let payload = "";
    let discarded = 0;
    for (;;) {
      health.deadline = Date.now() + SILENCE_TIMEOUT_MS;
      const chunk = await reader.read();
      if (chunk.done) return;
      for (const { event, data, label } of parse(chunk.value)) {
        if (signal.aborted) return;
        const [id, streamUrl] = label.split(" ");
        const read = this.#reads.get(id);
        if (!read) {
          discarded += data.length;
          if (discarded > MAX_BUFFERED) return void this.#open();
        } else if (event === "data") {
          payload = data;
        } else if (["open", "control", "started", "created", "changed", "deleted", "listed", "error"].includes(event)) {
          const fields = JSON.parse(data);
          const isUnavailable = event === "error" && fields.retrying && fields.status === 503;
          if (!isUnavailable) health.unavailableSince.delete(label);
          else if (!health.unavailableSince.has(label)) health.unavailableSince.set(label, Date.now());
          this.#setState(health.unavailableSince.size > 0 ? "reconnecting" : "connected");
          if (event === "error" && fields.retrying) this.#handleRetry(read, new ReadError(fields), streamUrl);
          else if (event === "error" && this.#mayRenewFor(read, fields)) this.#renewToken(read);
          else read.handle(event, fields, payload, streamUrl);
          if (event === "open" || event === "listed") this.#forbiddenReads.delete(read);
        }
        if (event !== "data") payload = "";
      }
    }
  }
}
