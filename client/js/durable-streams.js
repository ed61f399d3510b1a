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
const TOKEN_TIMEOUT_MS = 5000;
/** A token consists of visible ASCII characters, and fits into the request headers that proxies accept. */
const TOKEN_PATTERN = /^[!-~]{1,8000}$/;
/** The size of the entries of one request behind a firewall that rejects bodies above 8 KiB. */
const SMALL_BODY_BYTES = 8000;
/** The size that an entry's ID and its separators add to a request. */
const ENTRY_OVERHEAD = 20;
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
/** The largest page of a listing that a server returns. */
const MAX_LIST_LIMIT = 1000;
const LISTING_TIMEOUT_MS = 20_000;
/** The minimum pause between two listings of a live page. One listing covers all changes during the pause. */
const REFRESH_INTERVAL_MS = 250;

/**
 * @typedef {object} Options
 * @property {string | URL | (string | URL)[]} url The stream root, such as `https://example.com/v1/stream/`, or the
 *   roots of several nodes or gateways of one deployment.
 * @property {() => string | null | Promise<string | null>} [token] Returns a bearer token for requests that have no
 *   credentials of their own. It is called before the first request, and again when the server responds with 401.
 *   `null` means that the user is logged out, and ends the reads with status 401. After any other result that is not
 *   an accepted token, an exception, or 5 seconds without a result, live reads wait and call it again.
 * @property {RequestCredentials} [credentials] The default for the `credentials` option of `fetch`.
 * @property {(error: Error) => void} [onRetry] Receives each failure that is being retried. By default, it is logged.
 * @property {(state: ConnectionState) => void} [onStateChange] Receives each new state of the connection.
 * @property {typeof fetch} [fetch] Sends the requests. The default is the global `fetch` at the time of `connect`.
 */

/**
 * The state of the live reads. It is `idle` if there are none, and `reconnecting` while a failure delays any of them.
 * @typedef {"idle" | "connecting" | "connected" | "reconnecting" | "logged-out"} ConnectionState
 */

/**
 * @typedef {object} FollowOptions
 * @property {"data" | "streams" | "changes"} [include] `data` (the default) reports streams and their data, `streams`
 *   omits the data, and `changes` reports only later changes, as `changed` and `deleted` events.
 * @property {"-1" | "now"} [offset] Where to start in the streams that already exist. The default is `-1`.
 * @property {AbortSignal} [signal] Ends the iteration.
 */

/**
 * @typedef {object} FollowStreamOptions
 * @property {string} [offset] Where to start: `-1` (the default), `now`, or the `offset` of an earlier event.
 * @property {AbortSignal} [signal] Ends the iteration.
 */

/**
 * An event of a stream. `data` is an array of messages for JSON, a string for `text/*`, and otherwise bytes.
 * @typedef {{type: "data", path: string, data: unknown[] | string | Uint8Array, offset: string}
 *   | {type: "closed", path: string}} StreamEvent
 */

/**
 * An event under a prefix.
 * @typedef {StreamEvent
 *   | {type: "created", path: string, contentType: string, metadata: Record<string, unknown>}
 *   | {type: "changed", path: string, contentType: string, metadata: Record<string, unknown>, closed: boolean,
 *       leaseExpired: boolean}
 *   | {type: "deleted", path: string}
 *   | {type: "error", path: string, error: ReadError}
 *   | {type: "listed"}} PrefixEvent
 */

/**
 * The status and the output of a job. It is `interrupted` while it waits for a retry.
 * @typedef {object} JobState
 * @property {"pending" | "running" | "interrupted" | "completed" | "failed" | "cancelled"} status
 * @property {number} attempt The number of the latest attempt, or 0 before the first one.
 * @property {unknown[]} messages The output of the latest attempt that has started.
 * @property {string} offset The offset up to which the stream has been read.
 */

/**
 * @typedef {object} FollowJobOptions
 * @property {JobState} [resume] A state that an earlier call has yielded. The default is the start of the stream.
 * @property {AbortSignal} [signal] Ends the iteration.
 */

/**
 * @typedef {object} ListOptions
 * @property {boolean} [descending] Reverses the path order, which puts the newest streams first if IDs sort by time.
 * @property {string} [after] The `next` of the previous page, or the path after which to continue.
 * @property {number} [limit] The maximum size of the page, from 1 to 1,000. The default is 100.
 * @property {AbortSignal} [signal] Aborts the request.
 */

/**
 * @typedef {object} FollowNewestOptions
 * @property {number} [limit] The size of the page, from 1 to 1,000. The default is 50.
 * @property {AbortSignal} [signal] Ends the iteration.
 */

/**
 * A stream in a listing. The times are RFC 3339 strings.
 * @typedef {{path: string, contentType: string, firstOffset: string, nextOffset: string, closed: boolean,
 *   sizeBytes: number, metadata: Record<string, unknown>, metadataVersion: string, createdAt: string,
 *   lastAppendAt?: string, leaseExpired?: boolean, ttlSeconds?: number, expiresAt?: string, forkedFrom?: string,
 *   forkOffset?: string, forkCount?: number, shard?: number}} ListedStream
 */

/**
 * One page of a listing. Only the last page lacks `next`.
 * @typedef {{streams: ListedStream[], next?: string}} Listing
 */

/**
 * @typedef {object} Connection
 * @property {typeof fetch} fetch Like the global `fetch`, but live reads under the stream root share one request.
 * @property {(prefix: string, options?: FollowOptions) => AsyncGenerator<PrefixEvent, void, void>} follow Yields the
 *   events of all streams whose path starts with `prefix`. Throws a `ReadError` if the server refuses the prefix.
 * @property {(path: string, options?: FollowStreamOptions) => AsyncGenerator<StreamEvent, void, void>} followStream
 *   Yields the events of one stream until it is closed. Throws a `ReadError` if it is missing, deleted or forbidden.
 * @property {(path: string, options?: FollowJobOptions) => AsyncGenerator<JobState, void, void>} followJob Yields the
 *   state of a job that the Python SDK's `Stream.attempt` writes, after each change. Ends like `followStream`.
 * @property {(prefix: string, options?: ListOptions) => Promise<Listing>} list Returns one page of the streams whose
 *   path starts with `prefix`. Throws a `ReadError` if the server responds with an error.
 * @property {(prefix: string, options?: FollowNewestOptions) => AsyncGenerator<ListedStream[], void, void>} followNewest
 *   Yields the first page of the descending listing, and again after one of its streams is created, deleted or closed,
 *   or gets new metadata. An append causes no update. Throws a `ReadError` if the server refuses the prefix.
 * @property {ConnectionState} state The current state.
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
  /** @type {Set<StreamRead>} The reads that wait for their caller's next request. */
  const idleReads = new Set();

  /**
   * Return the key of a set of credentials, and a function that returns a multiplexer for them. Any header may be one.
   * @param {Headers} headers
   */
  function groupBy(headers, credentials = options.credentials) {
    const key = JSON.stringify([credentials, ...headers]);
    /** @param {number} entryBytes The size of an entry that must fit. */
    function getMultiplexer(entryBytes) {
      const existing = [...transport.multiplexers].find((each) => each.key === key && each.hasRoomFor(entryBytes));
      return existing ?? new Multiplexer(transport, key, { headers, credentials });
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

  const { getMultiplexer } = groupBy(new Headers());
  return {
    fetch: multiplexedFetch,
    follow: (prefix, { include = "data", offset, signal } = {}) =>
      iterate(new PrefixRead(getMultiplexer, prefix, include, offset), signal),
    followStream: (path, { offset, signal } = {}) => iterate(new EventRead(getMultiplexer, path, offset), signal),
    followJob: (path, { resume, signal } = {}) =>
      toJobStates(iterate(new EventRead(getMultiplexer, path, resume?.offset), signal), resume),
    list: (prefix, listOptions) => list(transport, prefix, listOptions),
    followNewest: (prefix, { limit = 50, signal } = {}) =>
      followNewest(transport, new ChangeTracker(getMultiplexer, prefix), limit, signal),
    get state() {
      return transport.state;
    },
  };
}

/**
 * Yield the state of a job after each event of its stream. See docs/reference/http.md#job-streams.
 * @param {AsyncIterable<StreamEvent>} events
 * @param {JobState} state
 * @returns {AsyncGenerator<JobState, void, void>}
 */
async function* toJobStates(events, state = { status: "pending", attempt: 0, messages: [], offset: "-1" }) {
  for await (const event of events) {
    if (event.type === "closed") {
      if (state.status !== "completed" && state.status !== "failed") yield { ...state, status: "cancelled" };
      return;
    }
    if (!Array.isArray(event.data)) throw new TypeError(`cannot follow the job ${event.path}: it is not a JSON stream`);
    state = { ...state, messages: [...state.messages], offset: event.offset };
    for (const message of /** @type {any[]} */ (event.data)) {
      if (message?.$attempt === undefined) {
        state.messages.push(message);
      } else if (message.status === undefined) {
        state.messages.push(message.output);
      } else {
        state.status = message.status;
        state.attempt = message.$attempt;
        if (message.status === "running") state.messages = [];
      }
    }
    yield state;
  }
}

/**
 * Yield the items of a read until it ends or the signal aborts.
 * @template Item
 * @param {Read<Item>} read
 * @param {AbortSignal} [signal]
 * @returns {AsyncGenerator<Item, void, void>}
 */
async function* iterate(read, signal) {
  if (signal?.aborted) return;
  const end = () => read.end();
  signal?.addEventListener("abort", end);
  try {
    for (let item; (item = await read.next()) && !signal?.aborted; ) yield item;
    if (read.error && !signal?.aborted) throw read.error;
  } finally {
    signal?.removeEventListener("abort", end);
    end();
  }
}

/**
 * Request one page of a listing.
 * @param {Transport} transport
 * @param {string} prefix
 * @param {ListOptions} [options]
 * @returns {Promise<Listing>}
 */
async function list(transport, prefix, { descending, after = "", limit = 100, signal } = {}) {
  const query = new URLSearchParams({ prefix, after, limit: String(limit), order: descending ? "desc" : "asc" });
  const response = await transport.sendWithFailover(`?${query}`, { signal });
  if (response.ok) return response.json();
  const problem = await response.json().catch(() => null);
  throw new ReadError({ ...problem?.error, status: response.status });
}

/**
 * Yield the streams with the highest paths, and list them again whenever they change.
 *
 * An event never modifies the page; it only marks the page as stale. Listings are linearizable and run one at a time,
 * so a page is never older than the previous one. A change that a listing misses is reported after that listing has
 * started, and therefore causes another.
 * @param {Transport} transport
 * @param {ChangeTracker} changes
 * @param {number} limit
 * @param {AbortSignal} [signal]
 * @returns {AsyncGenerator<ListedStream[], void, void>}
 */
async function* followNewest(transport, changes, limit, signal) {
  if (!Number.isInteger(limit) || limit < 1 || limit > MAX_LIST_LIMIT) {
    throw new RangeError(`limit must be an integer from 1 to ${MAX_LIST_LIMIT}, not ${limit}`);
  }
  if (signal?.aborted) return;
  const end = () => changes.end();
  signal?.addEventListener("abort", end);
  let lowestPath = "";
  let previousJson = "";
  let failures = 0;
  try {
    changes.subscribe();
    while (await changes.waitForChange(lowestPath)) {
      const page = await tryListNewest(transport, changes, limit);
      if (changes.hasEnded) break;
      if (!page) {
        changes.hasMissedChanges = true;
        await changes.pause(REFRESH_INTERVAL_MS + backoffMs(++failures));
        continue;
      }
      failures = 0;
      lowestPath = page[limit - 1]?.path ?? "";
      const json = JSON.stringify(page);
      if (json !== previousJson) yield page;
      previousJson = json;
      await changes.pause(REFRESH_INTERVAL_MS);
    }
    if (changes.error && !signal?.aborted) throw changes.error;
  } finally {
    signal?.removeEventListener("abort", end);
    end();
  }
}

/**
 * Return the streams with the highest paths, or undefined after a transient failure.
 * @param {Transport} transport
 * @param {ChangeTracker} changes
 * @param {number} limit
 */
async function tryListNewest(transport, changes, limit) {
  const request = new AbortController();
  const abort = () => request.abort();
  changes.ended.addEventListener("abort", abort);
  const timer = setTimeout(() => {
    transport.failOver(transport.root);
    request.abort(new Error(`the listing did not arrive within ${LISTING_TIMEOUT_MS} ms`));
  }, LISTING_TIMEOUT_MS);
  try {
    /** @type {ListedStream[]} */
    const streams = [];
    /** @type {string | undefined} */
    let after = "";
    // A page with much metadata ends early.
    while (after !== undefined && streams.length < limit) {
      const options = { descending: true, limit: limit - streams.length, signal: request.signal };
      const page = await list(transport, changes.prefix, { ...options, after });
      streams.push(...page.streams);
      after = page.next;
    }
    return streams;
  } catch (error) {
    if (error instanceof ReadError && !transport.isTransient(error)) throw error;
    if (!changes.hasEnded) transport.onRetry(/** @type {Error} */ (error));
  } finally {
    clearTimeout(timer);
    changes.ended.removeEventListener("abort", abort);
  }
}

/** @param {number} failures The number of consecutive failures. */
function backoffMs(failures) {
  return Math.min(MIN_BACKOFF_MS * 2 ** failures, MAX_BACKOFF_MS) * (0.5 + Math.random() / 2);
}

/** The cache of the application's token. It keeps only a well-formed token, and never a failure. */
class TokenCache {
  isLoggedOut = false;
  /** @type {string | undefined} */
  #token;
  /** @type {Promise<string | null> | undefined} */
  #pending;
  #getToken;

  /** @param {NonNullable<Options["token"]>} getToken */
  constructor(getToken) {
    this.#getToken = getToken;
  }

  /** Return a token, or null if the user is logged out. Concurrent callers share one call of the function. */
  async get() {
    if (this.#token) return this.#token;
    this.#pending ??= this.#requestWithTimeout().finally(() => (this.#pending = undefined));
    return this.#pending;
  }

  /** @param {string} rejectedToken */
  discard(rejectedToken) {
    if (this.#token === rejectedToken) this.#token = undefined;
  }

  /** @returns {Promise<string | null>} */
  #requestWithTimeout() {
    return new Promise((resolve, reject) => {
      const onTimeout = () => reject(new Error(`the token function did not return within ${TOKEN_TIMEOUT_MS} ms`));
      const timer = setTimeout(onTimeout, TOKEN_TIMEOUT_MS);
      this.#request()
        .then(resolve, reject)
        .finally(() => clearTimeout(timer));
    });
  }

  /** Call the function. A token that arrives after the timeout is still stored, so that a slow backend works. */
  async #request() {
    let result;
    try {
      result = await this.#getToken();
    } catch (cause) {
      // A TypeError would be taken for a network error of the stream server.
      throw new Error(`the token function failed: ${cause}`, { cause });
    }
    this.isLoggedOut = result === null;
    if (result === null) return null;
    if (typeof result !== "string" || !TOKEN_PATTERN.test(result.trim())) {
      // The value may contain a secret, so the message omits it.
      throw new Error("the token function must return a bearer token, or null if the user is logged out");
    }
    this.#token = result.trim();
    return this.#token;
  }
}

/** The sender of HTTP requests. It chooses the server and adds the token. */
class Transport {
  /** The time until which live reads use plain requests. */
  fallbackUntil = 0;
  hasMultiplexed = false;
  /** The limit on the entries of one multiplexed request. It is lowered once a large request has been blocked. */
  maxBodyBytes = Infinity;
  /** @type {Set<Multiplexer>} */
  multiplexers = new Set();
  /** @type {ConnectionState} */
  #reportedState = "idle";
  #options;
  #tokens;

  /** @param {Options} options */
  constructor(options) {
    this.#options = options;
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
      this.#options.onStateChange?.(state);
    });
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
   * @param {ReadError} error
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
    const tokens = this.usesToken(headers) && !url.searchParams.has("access_token") ? this.#tokens : undefined;
    for (let mayRepeat = !(init.body instanceof ReadableStream); ; mayRepeat = false) {
      const token = await tokens?.get();
      this.reportState();
      if (token === null) {
        return Response.json({ error: { code: "logged_out", message: "the user is logged out" } }, { status: 401 });
      }
      if (token) headers.set("authorization", `Bearer ${token}`);
      const response = await this.fetch(url.href, { ...init, headers, credentials });
      if (response.status !== 401 || !token) return response;
      tokens?.discard(token);
      if (!mayRepeat) return response;
      await response.body?.cancel();
    }
  }
}

/**
 * A multiplexed request. It is reopened whenever it ends or a read is added.
 *
 * Each set of credentials has one, or several if a firewall limits the size of a request.
 */
class Multiplexer {
  /** @type {ConnectionState} */
  state = "connecting";
  /**
   * By ID. IDs are not reused, so a removed read gets no events.
   * @type {Map<string, StreamRead | EventRead | PrefixRead | PrefixMember>}
   */
  #reads = new Map();
  /** The sum of the reads' `entryBytes`. */
  #bodyBytes = 0;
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

  /** @param {number} entryBytes */
  hasRoomFor(entryBytes) {
    return this.#bodyBytes + entryBytes <= this.#transport.maxBodyBytes;
  }

  /**
   * Add a read, and return a function that removes it. The multiplexer ends with its last read.
   * @param {any} read An instance of a subclass of `Entry`.
   */
  add(read) {
    const id = String(this.#nextId++);
    this.#reads.set(id, read);
    this.#bodyBytes += read.entryBytes;
    // On a slow network, a series of new reads would otherwise abort every request before its response.
    if (!this.#isConnecting) this.#reopenSoon();
    return () => {
      this.#reads.delete(id);
      this.#bodyBytes -= read.entryBytes;
      if (this.#reads.size > 0) return;
      this.#abort();
      globalThis.removeEventListener?.("online", this.#onOnline);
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
      if (error || this.#failures > 0) {
        transport.failOver(root);
        this.#setState("reconnecting");
      }
      this.#reopenSoon(backoffMs(this.#failures));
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
    this.#isConnecting = true;
    const body = this.#createBody();
    const nextId = this.#nextId;
    const response = await this.#post(root, body, signal);
    signal.throwIfAborted();
    const { status } = response;
    if (status === 200 && response.headers.get("content-type")?.startsWith("text/event-stream")) {
      this.#transport.hasMultiplexed = true;
      this.#isConnecting = false;
      this.#firstNewId = nextId;
      this.#setState("connected");
      if (this.#nextId > nextId) this.#reopenSoon();
      return response.body;
    }
    const problem = await response.json().catch(() => null);
    signal.throwIfAborted();
    const error = new ReadError({ ...problem?.error, status });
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
    for (const read of [...this.#reads.values()]) read.end(error);
  }

  /** Return the body of the next request. The reads that do not fit move to other multiplexers. */
  #createBody() {
    for (const read of [...this.#reads.values()]) if (read instanceof PrefixRead) read.prepareRequest();
    const reads = [...this.#reads.values()];
    this.#bodyBytes = 0;
    for (const read of reads) this.#bodyBytes += read.measureEntry();
    for (const read of reads.slice(1).reverse()) {
      if (this.hasRoomFor(0)) break;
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
    /** @param {string} text */
    const send = (text) => this.#transport.send(`${root}?live=sse`, { ...this.#init, body: text, signal });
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
          if (event === "error" && fields.retrying) this.#transport.onRetry(new ReadError(fields));
          else read.handle(event, fields, payload, streamUrl);
        }
        if (event !== "data") payload = "";
      }
    }
  }
}

/** An entry of a multiplexed request. */
class Entry {
  /** The size of the entry when it was last measured. */
  entryBytes = 0;
  /** @type {(() => void) | undefined} */
  #leave;

  /** @param {(entryBytes: number) => Multiplexer} getMultiplexer */
  constructor(getMultiplexer) {
    this.getMultiplexer = getMultiplexer;
  }

  /**
   * Return the JSON object that resumes after the last queued event.
   * @returns {object}
   */
  toEntry() {
    throw new Error("a subclass must implement toEntry");
  }

  measureEntry() {
    this.entryBytes = JSON.stringify(this.toEntry()).length + ENTRY_OVERHEAD;
    return this.entryBytes;
  }

  subscribe() {
    this.#leave ??= this.getMultiplexer(this.measureEntry()).add(this);
  }

  unsubscribe() {
    this.#leave?.();
    this.#leave = undefined;
  }

  /** Move to a multiplexer whose request is small enough for the entry. */
  move() {
    this.#leave?.();
    this.#leave = undefined;
    this.subscribe();
  }
}

/**
 * An entry with the queue of its consumer.
 *
 * A read whose queue is full leaves the request, so that it does not block the others. It rejoins when the
 * queue is empty.
 * @template Item
 */
class Read extends Entry {
  hasEnded = false;
  /** @type {ReadError | undefined} */
  error;
  /** @type {{item: Item, size: number}[]} */
  queue = [];
  /** Makes a pending `next` return. */
  wake = () => {};
  #queuedSize = 0;

  /** @param {Item} item */
  push(item, dataSize = 0) {
    const size = dataSize + EVENT_OVERHEAD;
    // One large append does not count as a backlog, or each would reopen the request.
    if (this.#queuedSize > MAX_BUFFERED) this.unsubscribe();
    this.queue.push({ item, size });
    this.#queuedSize += size;
    this.wake();
  }

  /** Return the next item, or undefined if the read has ended or `wake` was called. */
  async next() {
    if (this.queue.length === 0 && !this.hasEnded) {
      this.subscribe();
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
    this.unsubscribe();
    this.wake();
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
   * @param {(entryBytes: number) => Multiplexer} getMultiplexer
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

/** The position in one stream, and the decoder of its pages. */
class PageDecoder {
  /** @type {StreamRead["format"]} */
  format = { contentType: "" };
  /** @type {TextDecoder | undefined} */
  #textDecoder;

  /**
   * @param {string} path
   * @param {string | undefined} offset
   * @param {(event: StreamEvent, dataSize?: number) => void} emit
   */
  constructor(path, offset, emit) {
    this.path = path;
    this.offset = offset;
    this.emit = emit;
  }

  /**
   * Emit the events of a page, and advance the offset.
   * @param {string} payload
   * @param {Control} control
   */
  decode(payload, { streamNextOffset: offset, streamClosed }) {
    const { path, format } = this;
    if (payload) {
      const isJson = /^application\/json\s*(;|$)/i.test(format.contentType);
      let data = isJson ? JSON.parse(payload) : decodePayload(payload, format);
      if (/^text\//i.test(format.contentType) && data instanceof Uint8Array) {
        this.#textDecoder ??= new TextDecoder("utf-8", { ignoreBOM: true });
        data = this.#textDecoder.decode(data, { stream: !streamClosed });
      }
      this.emit({ type: "data", path, data, offset }, payload.length);
    }
    this.offset = offset;
    if (streamClosed) this.emit({ type: "closed", path });
  }
}

/**
 * The read of one stream for `followStream`.
 * @extends {Read<StreamEvent>}
 */
class EventRead extends Read {
  #decoder;

  /**
   * @param {(entryBytes: number) => Multiplexer} getMultiplexer
   * @param {string} path
   * @param {string} [offset]
   */
  constructor(getMultiplexer, path, offset) {
    super(getMultiplexer);
    this.#decoder = new PageDecoder(path, offset, this.push.bind(this));
  }

  toEntry() {
    return { url: toEntryUrl(this.#decoder.path), offset: this.#decoder.offset };
  }

  /** @type {(event: string, fields: any, payload: string) => void} */
  handle(event, fields, payload) {
    if (event === "open") this.#decoder.format = fields;
    if (event === "error") this.end(new ReadError(fields));
    if (event !== "control") return;
    this.#decoder.decode(payload, fields);
    if (fields.streamClosed) this.end();
  }
}

/** A stream under a prefix. It has an entry of its own after the response that has discovered it, until it ends. */
class PrefixMember extends Entry {
  isFinished = false;
  /** Whether the current response of the prefix delivers the stream's data. */
  isReadByPrefix = false;
  #prefix;
  #decoder;

  /**
   * @param {PrefixRead} prefix
   * @param {string} path
   * @param {{streamId: string, offset: string}} created
   */
  constructor(prefix, path, { streamId, offset }) {
    super(prefix.getMultiplexer);
    this.streamId = streamId;
    this.#prefix = prefix;
    this.#decoder = new PageDecoder(path, offset, prefix.push.bind(prefix));
  }

  toEntry() {
    return { url: toEntryUrl(this.#decoder.path), offset: this.#decoder.offset, streamId: this.streamId };
  }

  /** @type {(event: string, fields: any, payload: string) => void} */
  handle(event, fields, payload) {
    if (event === "open") {
      this.#decoder.format = fields;
    } else if (event === "control") {
      this.#decoder.decode(payload, fields);
      if (fields.streamClosed) this.#finish();
    } else if (event === "error") {
      this.#finish();
      const isReportedByPrefix = ["not_found", "deleted"].includes(fields.code);
      if (isReportedByPrefix) return;
      this.#prefix.push({ type: "error", path: this.#decoder.path, error: new ReadError(fields) });
    }
  }

  /** @param {ReadError} [error] The reason why the server has refused the whole request. */
  end(error) {
    this.#prefix.end(error);
  }

  #finish() {
    this.isFinished = true;
    this.unsubscribe();
  }
}

/**
 * The read of a prefix. Each response reports all streams again, and the read passes on only the differences.
 * @extends {Read<PrefixEvent>}
 */
class PrefixRead extends Read {
  /** @type {Map<string, PrefixMember>} By path. */
  #members = new Map();
  /** @type {Set<string>} The members that the current response has not reported yet. */
  #unconfirmedPaths = new Set();
  /** @type {{url: string, include: FollowOptions["include"], offset?: string, lastReportedAt?: number}} */
  #entry;

  /**
   * @param {(entryBytes: number) => Multiplexer} getMultiplexer
   * @param {string} prefix
   * @param {FollowOptions["include"]} include
   * @param {string} [offset]
   */
  constructor(getMultiplexer, prefix, include, offset) {
    super(getMultiplexer);
    this.#entry = { url: toEntryUrl(prefix), include, offset };
  }

  toEntry() {
    return this.#entry;
  }

  /** Give each unfinished stream its own entry, because the next response reads only the new streams. */
  prepareRequest() {
    this.#unconfirmedPaths = new Set(this.#members.keys());
    for (const member of this.#members.values()) {
      member.isReadByPrefix = false;
      if (this.#entry.include === "data" && !member.isFinished) member.subscribe();
    }
  }

  unsubscribe() {
    super.unsubscribe();
    for (const member of this.#members.values()) member.unsubscribe();
  }

  /** @type {(event: string, fields: any, payload: string, url?: string) => void} */
  handle(event, fields, payload, url) {
    if (url === undefined) {
      if (event === "error") this.end(new ReadError(fields));
      if (event === "started") this.#entry.offset = fields.offset; // It fixes the time that "now" refers to.
      if (event !== "listed") return;
      this.#entry.offset = undefined; // From now on, an unknown stream is a new one, and is read from its start.
      for (const path of this.#unconfirmedPaths) this.#handleDeleted(path);
      return this.push({ type: "listed" });
    }
    const path = decodeURIComponent(url);
    const member = this.#members.get(path);
    if (event === "created") this.#handleCreated(path, fields);
    else if (event === "changed") this.#handleChanged(path, fields);
    else if (event === "deleted") this.#handleDeleted(path);
    else if (member?.isReadByPrefix) member.handle(event, fields, payload);
  }

  /** @type {(path: string, fields: any) => void} */
  #handleCreated(path, fields) {
    this.#entry.lastReportedAt = fields.reportedAt;
    this.#unconfirmedPaths.delete(path);
    const known = this.#members.get(path);
    if (known && known.streamId === fields.streamId) return;
    if (known) this.#handleDeleted(path);
    const member = new PrefixMember(this, path, fields);
    this.#members.set(path, member);
    member.isReadByPrefix = !fields.skipped;
    if (fields.skipped && this.#entry.include === "data") member.subscribe();
    this.push({ type: "created", path, contentType: fields.contentType, metadata: fields.metadata ?? {} });
  }

  /** @type {(path: string, fields: any) => void} */
  #handleChanged(path, { contentType, metadata, closed, leaseExpired }) {
    this.push({ type: "changed", path, contentType, metadata, closed, leaseExpired }, JSON.stringify(metadata).length);
  }

  /** @param {string} path */
  #handleDeleted(path) {
    this.#members.get(path)?.unsubscribe();
    this.#members.delete(path);
    this.#unconfirmedPaths.delete(path);
    this.push({ type: "deleted", path });
  }
}

/** A read of the changes under a prefix. It keeps only a summary, so a slow consumer causes no backlog. */
class ChangeTracker extends PrefixRead {
  hasMissedChanges = false;
  /** The highest path that has changed since `waitForChange` last returned, or an empty string. */
  #highestPath = "";
  #lifetime = new AbortController();
  ended = this.#lifetime.signal;

  /**
   * @param {(entryBytes: number) => Multiplexer} getMultiplexer
   * @param {string} prefix
   */
  constructor(getMultiplexer, prefix) {
    super(getMultiplexer, prefix, "changes");
    this.prefix = prefix;
  }

  /** @param {PrefixEvent} event */
  push(event) {
    if (event.type === "listed") this.hasMissedChanges = true;
    else if (sortsBefore(this.#highestPath, event.path)) this.#highestPath = event.path;
    this.wake();
  }

  /**
   * Wait until `lowestPath` or a higher path may have changed, and clear the summary. Return false if the read ends.
   * @param {string} lowestPath
   */
  async waitForChange(lowestPath) {
    const hasChange = () => this.#highestPath !== "" && !sortsBefore(this.#highestPath, lowestPath);
    while (!this.hasEnded && !this.hasMissedChanges && !hasChange()) {
      await new Promise((resolve) => (this.wake = () => resolve(undefined)));
    }
    this.hasMissedChanges = false;
    this.#highestPath = "";
    return !this.hasEnded;
  }

  /**
   * Wait for a duration, or until the read ends.
   * @param {number} durationMs
   */
  async pause(durationMs) {
    if (this.hasEnded) return;
    let timer;
    await new Promise((resolve) => {
      timer = setTimeout(resolve, durationMs);
      this.wake = () => this.hasEnded && resolve(undefined);
    });
    clearTimeout(timer);
  }

  /** @param {ReadError} [error] */
  end(error) {
    super.end(error);
    this.#lifetime.abort();
  }
}

/**
 * Return whether a path sorts before another in UTF-8 byte order, as on the server. The operator `<` compares UTF-16.
 * @param {string} path
 * @param {string} other
 */
function sortsBefore(path, other) {
  let index = 0;
  while (index < path.length && path[index] === other[index]) index++;
  return (path.codePointAt(index) ?? -1) < (other.codePointAt(index) ?? -1);
}

/**
 * Return the URL of a path or a prefix. Without base64, SSE would change the line breaks of text, and break a
 * character that two appends share.
 * @param {string} path
 */
function toEntryUrl(path) {
  return `${path.split("/").map(encodeURIComponent).join("/")}?data_encoding=base64`;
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
