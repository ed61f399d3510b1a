// Multiplexed reads for Durable Streams: any number of live reads on one HTTP connection.
// The wire format is specified in docs/reference/multiplexed-reads.md. SPDX-License-Identifier: Apache-2.0

/** A request is reopened once its reads have not changed for this long, but at the latest after the maximum. */
const DEBOUNCE_MS = 50;
const MAX_DEBOUNCE_MS = 500;
const MIN_BACKOFF_MS = 100;
const MAX_BACKOFF_MS = 5000;
/** A response that ends sooner counts as a failure. */
const MIN_HEALTHY_MS = 1000;
const WATCHDOG_INTERVAL_MS = 1000;
const CONNECT_TIMEOUT_MS = 10_000;
/** The server sends a comment at least every 15 seconds. */
const SILENCE_TIMEOUT_MS = 40_000;
/** How long a read may report 503 before the request moves to the next URL. */
const UNAVAILABLE_TIMEOUT_MS = 5000;
/** How long a response of `fetch` lasts. As with a server's responses, the limit frees reads that a caller leaks. */
const RESPONSE_LIFETIME_MS = 30_000;
/** How long a read stays subscribed after such a response, for the caller's next request. */
const LINGER_MS = 5000;
/** How long live reads use plain requests after a server has refused a multiplexed read. */
const FALLBACK_MS = 60_000;
/** The limit, in characters, on what is queued for one consumer, and on what is received for removed reads. */
const MAX_BUFFERED = 1 << 20;
/** The size at which an event counts against that limit, in addition to its data. */
const EVENT_OVERHEAD = 100;

/**
 * @typedef {object} Options
 * @property {string | URL | (string | URL)[]} url The stream root, such as `https://example.com/v1/stream/`, or the
 *   roots of several nodes or gateways of one deployment.
 * @property {() => string | null | Promise<string | null>} [token] Returns a bearer token for requests that have no
 *   credentials of their own. It is called before the first request, and again when the server responds with 401.
 * @property {RequestCredentials} [credentials] The default for the `credentials` option of `fetch`.
 * @property {(error: Error) => void} [onRetry] Receives each failure that is being retried. By default, only exceeded
 *   limits are logged.
 * @property {typeof fetch} [fetch] Sends the requests. The default is the global `fetch` at the time of `connect`.
 */

/**
 * @typedef {object} FollowOptions
 * @property {"data" | "streams" | "changes"} [include] `data` (the default) reports streams and their data, `streams`
 *   omits the data, and `changes` also omits the streams that already exist.
 * @property {"-1" | "now"} [offset] Where to start in the streams that already exist. The default is `-1`.
 * @property {AbortSignal} [signal] Ends the iteration.
 */

/**
 * An event under a prefix. `data` is an array of messages for JSON, a string for `text/*`, and otherwise bytes.
 * @typedef {{type: "created", path: string, contentType: string, metadata: Record<string, unknown>}
 *   | {type: "data", path: string, data: unknown[] | string | Uint8Array, offset: string}
 *   | {type: "closed" | "deleted", path: string}
 *   | {type: "error", path: string, error: ReadError}
 *   | {type: "listed"}} PrefixEvent
 */

/**
 * @typedef {object} Connection
 * @property {typeof fetch} fetch Like the global `fetch`, but live reads under the stream root share one request.
 * @property {(prefix: string, options?: FollowOptions) => AsyncGenerator<PrefixEvent, void, void>} follow Yields the
 *   events of all streams whose path starts with `prefix`. Throws a `ReadError` if the server refuses the prefix.
 */

/** An error that the server reported for a read. */
export class ReadError extends Error {
  /** @param {{status: number, code?: string, message?: string}} fields */
  constructor({ status, code = "http_error", message = `the server responded with status ${status}` }) {
    super(message);
    this.name = "ReadError";
    this.status = status;
    this.code = code;
  }
}

/**
 * Create a connection. It holds a request open only while something is being read, so it needs no closing.
 * @param {Options} options
 * @returns {Connection}
 */
export function connect(options) {
  const transport = new Transport(options);
  /** @type {Map<string, Multiplexer>} */
  const multiplexers = new Map();
  /** @type {Set<StreamRead>} The reads that wait for their caller's next request. */
  const idleReads = new Set();

  /**
   * Return the key of a set of credentials, and a function that returns their multiplexer. Any header may be one.
   * @param {Headers} headers
   */
  function groupBy(headers, credentials = options.credentials) {
    const key = JSON.stringify([credentials, ...headers]);
    function getMultiplexer() {
      const onIdle = () => multiplexers.delete(key);
      if (!multiplexers.has(key)) multiplexers.set(key, new Multiplexer(transport, { headers, credentials }, onIdle));
      return /** @type {Multiplexer} */ (multiplexers.get(key));
    }
    return { key, getMultiplexer };
  }

  /** @type {Connection["fetch"]} */
  async function multiplexedFetch(input, init = {}) {
    const url = transport.toRelative(input instanceof Request ? input.url : input);
    if (url === undefined) return transport.fetch(input, init);
    if (input instanceof Request) init = await toInit(new Request(input, init));
    const live = Date.now() < transport.fallbackUntil ? undefined : parseLiveRead(url, init);
    if (!live) return transport.sendWithFailover(url, init);

    init.signal?.throwIfAborted();
    const group = groupBy(live.headers, init.credentials);
    const key = `${group.key} ${live.url}`;
    const read =
      [...idleReads].find((idle) => idle.key === key && idle.continuesAt(live.offset)) ??
      new StreamRead(group.getMultiplexer, key, live.url, live.offset);
    const response = await respond(read, idleReads, live.isSse, init.signal);
    return response ?? transport.sendWithFailover(url, init);
  }

  /** @type {Connection["follow"]} */
  async function* follow(prefix, { include = "data", offset, signal } = {}) {
    if (signal?.aborted) return;
    const read = new PrefixRead(groupBy(new Headers()).getMultiplexer, prefix, include, offset);
    const end = () => read.end();
    signal?.addEventListener("abort", end);
    try {
      for (let event; (event = await read.next()) && !signal?.aborted; ) yield event;
      if (read.error && !signal?.aborted) throw read.error;
    } finally {
      signal?.removeEventListener("abort", end);
      end();
    }
  }

  return { fetch: multiplexedFetch, follow };
}

/** The sender of HTTP requests. It chooses the server and adds the token. */
class Transport {
  /** The time until which live reads use plain requests. */
  fallbackUntil = 0;
  hasMultiplexed = false;
  #options;
  /** @type {Promise<string | null> | undefined} */
  #token;

  /** @param {Options} options */
  constructor(options) {
    this.#options = options;
    this.roots = [options.url].flat().map((url) => resolveUrl(url).replace(/\/?$/, "/"));
    this.root = this.roots[0];
    // Bound now, so that the application can replace the global function with the connection's.
    this.fetch = (options.fetch ?? fetch).bind(globalThis);
    this.onRetry = options.onRetry ?? warnAboutLimit;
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

  /** @param {string} failedRoot Concurrent failures of one server advance only once. */
  failOver(failedRoot) {
    if (this.root === failedRoot) this.root = this.roots[(this.roots.indexOf(failedRoot) + 1) % this.roots.length];
  }

  /**
   * Send a request. Repeat only a read on the other servers, because a failed write may have been applied.
   * @param {string} url
   * @param {RequestInit} init
   */
  async sendWithFailover(url, init) {
    const isRead = /^(GET|HEAD)$/i.test(init.method ?? "GET");
    for (let attemptsLeft = isRead ? this.roots.length - 1 : 0; ; attemptsLeft--) {
      const root = this.root;
      try {
        const response = await this.send(root + url, init);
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
   * Send a request to one server. After a 401, which means that nothing was applied, repeat it with a new token.
   * @param {string} href
   * @param {RequestInit} init
   */
  async send(href, init) {
    const url = new URL(href);
    const headers = new Headers(init.headers);
    const credentials = init.credentials ?? this.#options.credentials;
    const usesToken = this.#options.token && !headers.has("authorization") && !url.searchParams.has("access_token");
    for (let mayRepeat = !(init.body instanceof ReadableStream); ; mayRepeat = false) {
      const pendingToken = usesToken ? (this.#token ??= this.#requestToken()) : undefined;
      const token = await pendingToken;
      if (token) headers.set("authorization", `Bearer ${token}`);
      const response = await this.fetch(url.href, { ...init, headers, credentials });
      if (response.status !== 401 || !usesToken) return response;
      if (this.#token === pendingToken) this.#token = undefined;
      if (!mayRepeat) return response;
      await response.body?.cancel();
    }
  }

  #requestToken() {
    const token = Promise.resolve().then(this.#options.token);
    token.catch(() => (this.#token = undefined));
    return token;
  }
}

/** The multiplexed request of one set of credentials. It is reopened whenever it ends or a read is added. */
class Multiplexer {
  /** @type {Map<string, StreamRead | PrefixRead>} By ID. IDs are not reused, so a removed read gets no events. */
  #reads = new Map();
  /** The reads whose ID is lower were part of a request that the server accepted. */
  #firstNewId = 0;
  #nextId = 0;
  #failures = 0;
  #request = new AbortController();
  #isConnecting = false;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #maxDebounceTimer;
  #onOnline = () => this.#open();
  #transport;
  #init;
  #onIdle;

  /**
   * @param {Transport} transport
   * @param {RequestInit} init
   * @param {() => void} onIdle Called when the last read is removed. The multiplexer must not be used afterwards.
   */
  constructor(transport, init, onIdle) {
    const headers = new Headers(init.headers);
    headers.set("content-type", "application/json");
    this.#transport = transport;
    this.#init = { ...init, method: "POST", headers };
    this.#onIdle = onIdle;
    globalThis.addEventListener?.("online", this.#onOnline);
  }

  /**
   * Add a read, and return a function that removes it.
   * @param {any} read A `StreamRead` or a `PrefixRead`.
   */
  add(read) {
    const id = String(this.#nextId++);
    this.#reads.set(id, read);
    // On a slow network, a series of new reads would otherwise abort every request before its response.
    if (!this.#isConnecting) this.#reopenSoon();
    return () => {
      if (!this.#reads.delete(id) || this.#reads.size > 0) return;
      this.#abort();
      globalThis.removeEventListener?.("online", this.#onOnline);
      this.#onIdle();
    };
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
    const request = (this.#request = new AbortController());
    const transport = this.#transport;
    const { root } = transport;
    const startedAt = Date.now();
    /** @type {Health} */
    const health = { deadline: startedAt + CONNECT_TIMEOUT_MS, unavailableSince: new Map() };

    /** @param {Error} [error] */
    const retry = (error) => {
      if (request.signal.aborted) return;
      this.#abort();
      this.#isConnecting = false;
      this.#failures = Date.now() - startedAt < MIN_HEALTHY_MS ? this.#failures + 1 : 0;
      if (error || this.#failures > 0) transport.failOver(root);
      this.#reopenSoon(Math.min(MIN_BACKOFF_MS * 2 ** this.#failures, MAX_BACKOFF_MS) * (0.5 + Math.random() / 2));
      // A browser reports a server whose CORS policy forbids the request like one that is unreachable.
      if (!transport.hasMultiplexed && error instanceof TypeError && this.#failures > 2 * transport.roots.length) {
        this.#fallBack();
      }
      if (error) transport.onRetry(error);
    };

    // Timers stop while the device sleeps, but the wall clock does not, so this also fires right after waking.
    const watchdog = setInterval(() => {
      const [unavailableSince = Infinity] = health.unavailableSince.values();
      if (Date.now() > health.deadline) retry(new Error(`${root} does not respond`));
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
    /** @type {{streams: object[], prefixes: object[]}} */
    const entries = { streams: [], prefixes: [] };
    for (const [id, read] of this.#reads) {
      entries[read instanceof PrefixRead ? "prefixes" : "streams"].push({ id, ...read.toEntry() });
    }
    const nextId = this.#nextId;
    this.#isConnecting = true;
    const init = { ...this.#init, body: JSON.stringify(entries), signal };
    const response = await this.#transport.send(`${root}?live=sse`, init);
    signal.throwIfAborted();
    const { status } = response;
    if (status === 200 && response.headers.get("content-type")?.startsWith("text/event-stream")) {
      this.#transport.hasMultiplexed = true;
      this.#isConnecting = false;
      this.#firstNewId = nextId;
      if (this.#nextId > nextId) this.#reopenSoon();
      return response.body;
    }
    const problem = await response.json().catch(() => null);
    signal.throwIfAborted();
    const error = new ReadError({ ...problem?.error, status });
    if (status === 408 || status === 429 || (status >= 500 && status !== 501)) throw error;
    const newReads = [...this.#reads].filter(([id]) => Number(id) >= this.#firstNewId);
    if ((status === 400 || status === 413) && this.#transport.hasMultiplexed && newReads.length > 0) {
      // One of the new reads is invalid. A plain request shows whether it is a given stream.
      for (const [, read] of newReads) read.end(read instanceof PrefixRead ? error : undefined);
      return;
    }
    if (status !== 401) this.#fallBack();
    for (const read of [...this.#reads.values()]) read.end(error);
  }

  /** End the reads of single streams without an error, which makes their callers send plain requests. */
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
        } else if (["open", "control", "started", "created", "deleted", "listed", "error"].includes(event)) {
          const fields = JSON.parse(data);
          const isUnavailable = event === "error" && fields.retrying && fields.status === 503;
          if (!isUnavailable) health.unavailableSince.delete(label);
          else if (!health.unavailableSince.has(label)) health.unavailableSince.set(label, Date.now());
          if (event === "error" && fields.retrying) this.#transport.onRetry(new ReadError(fields));
          else read.handle(event, fields, payload, streamUrl);
        }
        if (event !== "data") payload = "";
      }
    }
  }
}

/**
 * An entry of the multiplexed request, with the queue of its consumer.
 *
 * A read whose queue is full leaves the request, so that it does not block the others. It rejoins when the
 * queue is empty.
 * @template Item
 */
class Read {
  hasEnded = false;
  /** @type {ReadError | undefined} */
  error;
  /** @type {{item: Item, size: number}[]} */
  queue = [];
  /** Makes a pending `next` return. */
  wake = () => {};
  #queuedSize = 0;
  #getMultiplexer;
  /** @type {(() => void) | undefined} */
  #leave;

  /** @param {() => Multiplexer} getMultiplexer */
  constructor(getMultiplexer) {
    this.#getMultiplexer = getMultiplexer;
  }

  /** @param {Item} item */
  push(item, dataSize = 0) {
    const size = dataSize + EVENT_OVERHEAD;
    // One large append does not count as a backlog, or each would reopen the request.
    if (this.#queuedSize > MAX_BUFFERED) this.#unsubscribe();
    this.queue.push({ item, size });
    this.#queuedSize += size;
    this.wake();
  }

  /** Return the next item, or undefined if the read has ended or `wake` was called. */
  async next() {
    if (this.queue.length === 0 && !this.hasEnded) {
      this.#leave ??= this.#getMultiplexer().add(this);
      await new Promise((resolve) => (this.wake = () => resolve(undefined)));
    }
    const head = this.queue.shift();
    this.#queuedSize -= head?.size ?? 0;
    return head?.item;
  }

  /** @param {ReadError} [error] */
  end(error) {
    this.hasEnded = true;
    this.error ??= error;
    this.#unsubscribe();
    this.wake();
  }

  #unsubscribe() {
    this.#leave?.();
    this.#leave = undefined;
  }
}

/**
 * The read of one stream. It serves consecutive requests of one caller of `fetch`.
 * @typedef {{streamNextOffset: string, streamCursor?: string, upToDate?: boolean, streamClosed?: boolean}} Control
 * @typedef {{payload: string, control: Control}} Page
 * @extends {Read<Page>}
 */
class StreamRead extends Read {
  /** @type {{contentType: string, encoding?: string}} */
  format = { contentType: "" };
  /** @type {Control | undefined} The last control event that the caller has received. */
  delivered;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  lingerTimer;

  /**
   * @param {() => Multiplexer} getMultiplexer
   * @param {string} key Identifies the credentials and the URL.
   * @param {string} url
   * @param {string} [offset]
   */
  constructor(getMultiplexer, key, url, offset) {
    super(getMultiplexer);
    this.key = key;
    this.url = url;
    this.offset = offset;
  }

  /** @param {string} [offset] */
  continuesAt(offset) {
    return this.delivered?.streamNextOffset === offset && (!this.hasEnded || this.queue.length > 0);
  }

  /** Return the entry that resumes after the last queued page. */
  toEntry() {
    return { url: this.url, offset: this.offset };
  }

  /** @type {(event: string, fields: any, payload: string) => void} */
  handle(event, fields, payload) {
    if (event === "open") this.format = fields;
    if (event === "error") this.end(new ReadError(fields));
    if (event !== "control") return;
    this.offset = fields.streamNextOffset;
    this.push({ payload, control: fields }, payload.length);
    if (fields.streamClosed) this.end();
  }

  async next() {
    const page = await super.next();
    if (page) this.delivered = page.control;
    return page;
  }
}

/**
 * The read of a prefix. It tracks the streams that the server has reported, in order to resume them.
 * @extends {Read<PrefixEvent>}
 */
class PrefixRead extends Read {
  /**
   * By URL.
   * @type {Map<string, {streamId: string, offset?: string, format?: StreamRead["format"], decoder?: TextDecoder}>}
   */
  #streams = new Map();
  #entry;

  /**
   * @param {() => Multiplexer} getMultiplexer
   * @param {string} prefix
   * @param {FollowOptions["include"]} include
   * @param {string} [offset]
   */
  constructor(getMultiplexer, prefix, include, offset) {
    super(getMultiplexer);
    // Without base64, SSE would change the line breaks of text, and break a character that two appends share.
    const url = `${prefix.split("/").map(encodeURIComponent).join("/")}?data_encoding=base64`;
    this.#entry = { url, include, offset };
  }

  /** Return the entry that resumes after the last queued event. */
  toEntry() {
    const streams = Array.from(this.#streams, ([url, { streamId, offset }]) => ({ url, streamId, offset }));
    return streams.length > 0 ? { ...this.#entry, streams } : this.#entry;
  }

  /** @type {(event: string, fields: any, payload: string, url?: string) => void} */
  handle(event, fields, payload, url) {
    if (url === undefined) {
      if (event === "error") this.end(new ReadError(fields));
      if (event === "started") this.#entry.offset = fields.offset; // It fixes the time that "now" refers to.
      if (event !== "listed") return;
      this.#entry.offset = undefined; // From now on, an unknown stream is a new one, and is read from its start.
      return this.push({ type: "listed" });
    }
    const path = decodeURIComponent(url);
    const stream = this.#streams.get(url);
    if (event === "created") {
      const { streamId, offset, contentType, metadata } = fields;
      if (this.#entry.include !== "changes") this.#streams.set(url, { streamId, offset });
      this.push({ type: "created", path, contentType, metadata: metadata ?? {} });
    } else if (event === "deleted") {
      this.#streams.delete(url);
      this.push({ type: "deleted", path });
    } else if (event === "error") {
      if (stream) stream.offset = undefined;
      this.push({ type: "error", path, error: new ReadError(fields) });
    } else if (event === "open" && stream) {
      stream.format = fields;
    } else if (event === "control" && stream?.format) {
      const offset = fields.streamNextOffset;
      const isJson = /^application\/json\s*(;|$)/i.test(stream.format.contentType);
      stream.offset = fields.streamClosed ? undefined : offset;
      if (payload) {
        let data = isJson ? JSON.parse(payload) : decodePayload(payload, stream.format);
        if (/^text\//i.test(stream.format.contentType) && data instanceof Uint8Array) {
          stream.decoder ??= new TextDecoder("utf-8", { ignoreBOM: true });
          data = stream.decoder.decode(data, { stream: !fields.streamClosed });
        }
        this.push({ type: "data", path, data, offset }, payload.length);
      }
      if (fields.streamClosed) this.push({ type: "closed", path });
    }
  }
}

/**
 * Answer one live request from a read, as the server would. Return undefined if it must be sent as a plain request.
 *
 * If the read fails after it has started, the response ends normally. The caller's next request then starts a new read,
 * perhaps with new credentials, and gets the status.
 * @param {StreamRead} read
 * @param {Set<StreamRead>} idleReads
 * @param {boolean} isSse
 * @param {AbortSignal | null} [signal]
 */
async function respond(read, idleReads, isSse, signal) {
  idleReads.delete(read);
  clearTimeout(read.lingerTimer);
  /** @type {ReadableStreamDefaultController<Uint8Array> | undefined} */
  let events;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let lifetimeTimer;
  let isFinished = false;

  function finish() {
    if (isFinished) return;
    isFinished = true;
    clearTimeout(lifetimeTimer);
    signal?.removeEventListener("abort", cancel);
    events?.close();
    read.wake();
    if (read.hasEnded && read.queue.length === 0) return;
    idleReads.add(read);
    read.lingerTimer = setTimeout(() => {
      idleReads.delete(read);
      read.end();
    }, LINGER_MS);
  }

  function cancel() {
    events?.error(signal?.reason);
    events = undefined;
    read.queue = [];
    read.end();
    finish();
  }

  signal?.addEventListener("abort", cancel);
  let page = read.delivered ? { payload: "", control: read.delivered } : await read.next();
  signal?.throwIfAborted();
  if (!page) {
    finish();
    if (!read.error) return undefined;
    const { status, code, message } = read.error;
    return Response.json({ error: { code, message } }, { status });
  }
  lifetimeTimer = setTimeout(finish, RESPONSE_LIFETIME_MS);

  if (!isSse) {
    while (!isFinished && page && !page.payload && !page.control.streamClosed) page = await read.next();
    signal?.throwIfAborted();
    finish();
    return toLongPollResponse(page?.payload ?? "", /** @type {Control} */ (read.delivered), read.format);
  }
  const firstPage = page;
  /** @type {UnderlyingDefaultSource<Uint8Array>} */
  const source = {
    start(controller) {
      events = controller;
      controller.enqueue(encodeEvents(firstPage));
    },
    async pull(controller) {
      const nextPage = await read.next();
      if (nextPage) controller.enqueue(encodeEvents(nextPage));
      else finish();
    },
    cancel,
  };
  const headers = new Headers({ "content-type": "text/event-stream" });
  if (read.format.encoding) headers.set("stream-sse-data-encoding", read.format.encoding);
  return new Response(new ReadableStream(source, { highWaterMark: 0 }), { headers });
}

/**
 * Return the parts of a live read, or undefined for any other request.
 * @param {string} relativeUrl
 * @param {RequestInit} init
 */
function parseLiveRead(relativeUrl, init) {
  const [path] = relativeUrl.split("?");
  const query = new URLSearchParams(relativeUrl.slice(path.length));
  const headers = new Headers(init.headers);
  let mode = query.get("live");
  if (mode === "true" && path.startsWith("../yjs/")) mode = query.has("awareness") ? "sse" : "long-poll";
  if (!path || !/^GET$/i.test(init.method ?? "GET") || (mode !== "sse" && mode !== "long-poll")) return undefined;
  // These apply to one stream, so a shared request cannot carry them.
  if (headers.has("last-event-id") || headers.has("if-none-match") || query.has("lastEventId")) return undefined;

  const offset = query.get("offset") ?? undefined;
  const token = query.get("access_token");
  if (token && !headers.has("authorization")) headers.set("authorization", `Bearer ${token}`);
  for (const name of ["accept", "cache-control", "content-type"]) headers.delete(name);
  for (const name of ["live", "offset", "cursor", "access_token"]) query.delete(name);
  if (mode === "long-poll") query.set("data_encoding", "base64"); // SSE would change the line breaks of text.
  return { url: `${path}?${query}`.replace(/\?$/, ""), offset, headers, isSse: mode === "sse" };
}

/**
 * @param {string} payload
 * @param {Control} control
 * @param {StreamRead["format"]} format
 */
function toLongPollResponse(payload, control, format) {
  const headers = new Headers({ "stream-next-offset": control.streamNextOffset });
  if (control.streamCursor) headers.set("stream-cursor", control.streamCursor);
  if (control.upToDate) headers.set("stream-up-to-date", "true");
  if (control.streamClosed) headers.set("stream-closed", "true");
  if (!payload) return new Response(null, { status: 204, headers });
  headers.set("content-type", format.contentType);
  return new Response(decodePayload(payload, format), { headers });
}

/** @param {Page} page */
function encodeEvents({ payload, control }) {
  const dataEvent = payload && `event: data\ndata: ${payload.replaceAll("\n", "\ndata: ")}\n\n`;
  return new TextEncoder().encode(`${dataEvent}event: control\ndata: ${JSON.stringify(control)}\n\n`);
}

/**
 * @param {string} payload
 * @param {StreamRead["format"]} format
 */
function decodePayload(payload, { encoding }) {
  if (encoding !== "base64") return payload;
  const text = atob(payload);
  const bytes = new Uint8Array(text.length);
  for (let index = 0; index < text.length; index++) bytes[index] = text.charCodeAt(index);
  return bytes;
}

/** Return a function that takes the next chunk of an SSE response, and yields the events that it completes. */
function createEventParser() {
  const decoder = new TextDecoder();
  let partialLine = "";
  let event = "";
  let label = "";
  /** @type {string[]} */
  let dataLines = [];
  /** @param {Uint8Array} chunk */
  return function* parse(chunk) {
    const lines = decoder.decode(chunk, { stream: true }).split("\n");
    lines[0] = partialLine + lines[0];
    partialLine = lines.pop() ?? "";
    for (const line of lines) {
      const value = line.slice(line.indexOf(":") + 1).replace(/^ /, "");
      if (line.startsWith("event:")) event = value;
      else if (line.startsWith("id:")) label = value;
      else if (line.startsWith("data:")) dataLines.push(value);
      else if (line === "" && dataLines.length > 0) {
        yield { event, data: dataLines.join("\n"), label };
        dataLines = [];
      }
    }
  };
}

/**
 * Return the options of a request, with a body that can be sent again.
 * @param {Request} request
 * @returns {Promise<RequestInit>}
 */
async function toInit(request) {
  const { method, headers, signal, cache, redirect, keepalive } = request;
  const body = method === "GET" || method === "HEAD" ? undefined : await request.arrayBuffer();
  const credentials = request.credentials === "same-origin" ? undefined : request.credentials;
  return { method, headers, signal, cache, redirect, keepalive, body, credentials };
}

/** @param {string | URL} url */
function resolveUrl(url) {
  return new URL(url, globalThis.document?.baseURI ?? globalThis.location?.href).href;
}

/** @param {Error} error */
function warnAboutLimit(error) {
  if (error instanceof ReadError && error.status === 429) console.warn(`A live read is waiting: ${error.message}`);
}
