// Generated from client/js by `make js`; do not edit. SPDX-License-Identifier: Apache-2.0

// client/js/connection/abort.js
function abortReason(signal) {
  return signal?.reason ?? new DOMException("The operation was aborted.", "AbortError");
}
function throwIfAborted(signal) {
  if (signal?.aborted) throw abortReason(signal);
}
function combineSignals(...optionalSignals) {
  const signals = optionalSignals.flatMap((signal) => signal ?? []);
  if (signals.length === 1) return { signal: signals[0], release() {
  } };
  if (AbortSignal.any) return { signal: AbortSignal.any(signals), release() {
  } };
  const combined = new AbortController();
  function release() {
    for (const signal of signals) signal.removeEventListener("abort", forwardAbort);
  }
  function forwardAbort() {
    const aborted = signals.find((signal) => signal.aborted);
    if (!aborted) return;
    release();
    combined.abort(aborted.reason);
  }
  for (const signal of signals) signal.addEventListener("abort", forwardAbort);
  forwardAbort();
  return { signal: combined.signal, release };
}
function sleep(delayMs, signal) {
  return new Promise((resolve, reject) => {
    throwIfAborted(signal);
    const timer = setTimeout(() => {
      signal?.removeEventListener("abort", abort);
      resolve();
    }, delayMs);
    function abort() {
      clearTimeout(timer);
      reject(abortReason(signal));
    }
    signal?.addEventListener("abort", abort, { once: true });
  });
}

// client/js/connection/errors.js
var ReadError = class extends Error {
  /** @param {{status: number, code?: string, message?: string, limit?: string}} fields */
  constructor({ status, code = "http_error", message = `the server responded with status ${status}`, limit }) {
    super(message);
    this.name = "ReadError";
    this.status = status;
    this.code = code;
    this.limit = limit;
  }
};

// client/js/connection/read.js
var ENTRY_OVERHEAD = 20;
var MAX_BUFFERED = 1 << 20;
var EVENT_OVERHEAD = 100;
var Entry = class {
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
  /**
   * Note a failure that is being retried.
   * @param {Error} _error
   * @param {string} [_url] The stream under a prefix that it affects.
   */
  handleRetry(_error, _url) {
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
    this.#leave = void 0;
  }
  /** Move to a multiplexer whose request is small enough for the entry. */
  move() {
    this.#leave?.();
    this.#leave = void 0;
    this.subscribe();
  }
};
var Read = class extends Entry {
  hasEnded = false;
  /** @type {ReadError | undefined} */
  error;
  /** @type {{item: Item, size: number}[]} */
  queue = [];
  /** Makes a pending `next` return. */
  wake = () => {
  };
  #queuedSize = 0;
  /** @param {Item} item */
  push(item, dataSize = 0) {
    const size = dataSize + EVENT_OVERHEAD;
    if (this.#queuedSize > MAX_BUFFERED) this.unsubscribe();
    this.queue.push({ item, size });
    this.#queuedSize += size;
    this.wake();
  }
  /** Return the next item, or undefined if the read has ended or `wake` was called. */
  async next() {
    if (this.queue.length === 0 && !this.hasEnded) {
      this.subscribe();
      await new Promise((resolve) => this.wake = () => resolve(void 0));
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
};
async function* iterate(read, signal) {
  if (signal?.aborted) return;
  const end = () => read.end();
  signal?.addEventListener("abort", end);
  try {
    while (true) {
      const item = await read.next();
      if (!item || signal?.aborted) break;
      yield item;
    }
    if (read.error && !signal?.aborted) throw read.error;
  } finally {
    signal?.removeEventListener("abort", end);
    end();
  }
}
function toEntryUrl(path) {
  return `${encodePath(path)}?data_encoding=base64`;
}
function encodePath(path) {
  return path.split("/").map(encodeURIComponent).join("/");
}

// client/js/connection/response.js
var StreamingResponse = class _StreamingResponse {
  /**
   * @param {ReadableStream<Uint8Array<ArrayBuffer>> | Uint8Array<ArrayBuffer> | string} body
   * @param {ResponseInit & Partial<Pick<Response, "redirected" | "type" | "url">>} init It may be another response.
   */
  constructor(body, { status = 200, statusText = "", headers, redirected = false, type = "default", url = "" }) {
    this.body = body instanceof ReadableStream ? body : toStream(body);
    this.status = status;
    this.statusText = statusText;
    this.ok = status >= 200 && status < 300;
    this.headers = new Headers(headers);
    this.redirected = redirected;
    this.type = type;
    this.url = url;
  }
  get bodyUsed() {
    return this.body.locked;
  }
  /** @returns {Response} */
  clone() {
    const [own, copy] = this.body.tee();
    this.body = own;
    return new _StreamingResponse(copy, this);
  }
  async bytes() {
    const reader = this.body.getReader();
    const chunks = [];
    let length = 0;
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      chunks.push(chunk.value);
      length += chunk.value.length;
    }
    const bytes = new Uint8Array(length);
    let offset = 0;
    for (const chunk of chunks) {
      bytes.set(chunk, offset);
      offset += chunk.length;
    }
    return bytes;
  }
  async arrayBuffer() {
    return (await this.bytes()).buffer;
  }
  async text() {
    return new TextDecoder().decode(await this.bytes());
  }
  async json() {
    return JSON.parse(await this.text());
  }
  async blob() {
    return new Blob([await this.bytes()], { type: this.headers.get("content-type") ?? "" });
  }
  async formData() {
    return new Response(await this.blob(), { headers: this.headers }).formData();
  }
};
function toErrorResponse({ status, code, message }) {
  const headers = { "content-type": "application/json" };
  return new Response(JSON.stringify({ error: { code, message } }), { status, headers });
}
function toStream(content) {
  const bytes = typeof content === "string" ? new TextEncoder().encode(content) : content;
  return new ReadableStream({
    start(controller) {
      controller.enqueue(bytes);
      controller.close();
    }
  });
}

// client/js/connection/sse.js
var LINE_END = /\r\n|\r|\n/;
function createEventParser() {
  const decoder = new TextDecoder();
  let partialLine = "";
  let endsWithCr = false;
  let event = "";
  let label = "";
  let dataLines = [];
  return function* parse(chunk) {
    const text = decoder.decode(chunk, { stream: true });
    if (text === "") return;
    const lines = text.split(LINE_END);
    if (endsWithCr && text.startsWith("\n")) lines.shift();
    endsWithCr = text.endsWith("\r");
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
function encodeEvents({ payload, control }) {
  const dataEvent = payload && `event: data
data: ${payload.replaceAll("\n", "\ndata: ")}

`;
  return new TextEncoder().encode(`${dataEvent}event: control
data: ${JSON.stringify(control)}

`);
}
function decodePayload(payload, { encoding }) {
  return encoding === "base64" ? decodeBase64(payload) : payload;
}
function decodeBase64(encoded) {
  const text = atob(encoded);
  const bytes = new Uint8Array(text.length);
  for (let index = 0; index < text.length; index++) bytes[index] = text.charCodeAt(index);
  return bytes;
}

// client/js/connection/fetch.js
var RESPONSE_LIFETIME_MS = 3e4;
var LINGER_MS = 5e3;
var StreamRead = class extends Read {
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
};
async function respond(read, idleReads, isSse, signal) {
  idleReads.delete(read);
  clearTimeout(read.lingerTimer);
  let events;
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
    events?.error(abortReason(signal));
    events = void 0;
    read.queue = [];
    read.end();
    finish();
  }
  signal?.addEventListener("abort", cancel);
  let page = read.delivered ? { payload: "", control: read.delivered } : await read.next();
  throwIfAborted(signal);
  if (!page) {
    finish();
    return read.error && toErrorResponse(read.error);
  }
  lifetimeTimer = setTimeout(finish, RESPONSE_LIFETIME_MS);
  if (!isSse) {
    while (!isFinished && page && !page.payload && !page.control.streamClosed) page = await read.next();
    throwIfAborted(signal);
    finish();
    return toLongPollResponse(
      page?.payload ?? "",
      /** @type {Control} */
      read.delivered,
      read.format
    );
  }
  const firstPage = page;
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
    cancel
  };
  const headers = new Headers({ "content-type": "text/event-stream" });
  if (read.format.encoding) headers.set("stream-sse-data-encoding", read.format.encoding);
  return new StreamingResponse(new ReadableStream(source, { highWaterMark: 0 }), { headers });
}
function parseLiveRead(relativeUrl, init) {
  const [path] = relativeUrl.split("?");
  const query = new URLSearchParams(relativeUrl.slice(path.length));
  const headers = new Headers(init.headers);
  let mode = query.get("live");
  if (mode === "true" && path.startsWith("../yjs/")) mode = query.has("awareness") ? "sse" : "long-poll";
  if (!path || !/^GET$/i.test(init.method ?? "GET") || mode !== "sse" && mode !== "long-poll") return void 0;
  if (headers.has("last-event-id") || headers.has("if-none-match") || query.has("lastEventId")) return void 0;
  const offset = query.get("offset") ?? void 0;
  const token = query.get("access_token");
  if (token && !headers.has("authorization")) headers.set("authorization", `Bearer ${token}`);
  for (const name of ["accept", "cache-control", "content-type"]) headers.delete(name);
  for (const name of ["live", "offset", "cursor", "access_token"]) query.delete(name);
  if (mode === "long-poll") query.set("data_encoding", "base64");
  return { url: `${path}?${query}`.replace(/\?$/, ""), offset, headers, isSse: mode === "sse" };
}
function toLongPollResponse(payload, control, format) {
  const headers = new Headers({ "stream-next-offset": control.streamNextOffset });
  if (control.streamCursor) headers.set("stream-cursor", control.streamCursor);
  if (control.upToDate) headers.set("stream-up-to-date", "true");
  if (control.streamClosed) headers.set("stream-closed", "true");
  if (!payload) return new Response(null, { status: 204, headers });
  headers.set("content-type", format.contentType);
  return new StreamingResponse(decodePayload(payload, format), { headers });
}
async function toInit(request) {
  const { method, headers, signal, cache, redirect, keepalive } = request;
  const body = method === "GET" || method === "HEAD" ? void 0 : await request.arrayBuffer();
  const credentials = request.credentials === "same-origin" ? void 0 : request.credentials;
  return { method, headers, signal, cache, redirect, keepalive, body, credentials };
}

// client/js/connection/backoff.js
var MIN_BACKOFF_MS = 100;
var MAX_BACKOFF_MS = 5e3;
function backoffMs(failures) {
  return Math.min(MIN_BACKOFF_MS * 2 ** failures, MAX_BACKOFF_MS) * (0.5 + Math.random() / 2);
}

// client/js/connection/stream.js
var PageDecoder = class {
  /** @type {StreamRead["format"]} */
  format = { contentType: "" };
  reportsUpToDate = false;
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
  decode(payload, { streamNextOffset: offset, upToDate, streamClosed }) {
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
    if (upToDate && this.reportsUpToDate) this.emit({ type: "up-to-date", path, offset });
    if (streamClosed) this.emit({ type: "closed", path });
  }
};
var EventRead = class extends Read {
  #decoder;
  /**
   * @param {(entryBytes: number) => Multiplexer} getMultiplexer
   * @param {string} path
   * @param {string} [offset]
   */
  constructor(getMultiplexer, path, offset, reportsUpToDate = false) {
    super(getMultiplexer);
    this.#decoder = new PageDecoder(path, offset, this.push.bind(this));
    this.#decoder.reportsUpToDate = reportsUpToDate;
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
};

// client/js/connection/job.js
var PENDING = { status: "pending", attempt: 0, reason: null };
function hasFinalMarker({ status }) {
  return status === "completed" || status === "failed";
}
function getJob({ closed, leaseExpired, jobMarker }) {
  const last = jobMarker ?? PENDING;
  const { status, attempt, reason } = last;
  if (!closed || hasFinalMarker(last)) return { status, attempt, reason };
  if (leaseExpired) return { status: "failed", attempt, reason: "no worker" };
  return { status: "cancelled", attempt, reason: "stream closed" };
}
function parseMarker(message) {
  if (message?.$attempt === void 0 || message.status === void 0) return void 0;
  return { status: message.status, attempt: message.$attempt, reason: message.reason ?? null };
}
var JobReader = class {
  #transport;
  #getMultiplexer;
  #path;
  /**
   * @param {Transport} transport
   * @param {(entryBytes: number) => Multiplexer} getMultiplexer
   * @param {string} path
   * @param {AbortSignal} [signal]
   */
  constructor(transport, getMultiplexer, path, signal) {
    this.#transport = transport;
    this.#getMultiplexer = getMultiplexer;
    this.#path = path;
    this.signal = signal;
  }
  /** Return the job's last marker, and the state of its stream. */
  async head() {
    const { headers } = await this.request("HEAD");
    if (!/^application\/json\s*(;|$)/i.test(headers.get("content-type") ?? "")) {
      throw new TypeError(`cannot follow the job ${this.#path}: it is not a JSON stream`);
    }
    const jobMarker = JSON.parse(headers.get("stream-job-marker") ?? "null") ?? void 0;
    const closed = headers.get("stream-closed") === "true";
    const leaseExpired = headers.get("stream-lease-expired") === "true";
    return { jobMarker, closed, leaseExpired, tail: headers.get("stream-next-offset") ?? "" };
  }
  /**
   * Return the offset at which the latest attempt starts, or that of the stream's start if the server does not know it.
   * @param {JobMarker} [jobMarker]
   */
  async findAttemptStart(jobMarker) {
    if (!jobMarker) return "-1";
    if (jobMarker.status === "running") return jobMarker.startOffset;
    const { body } = await this.request("GET", `?offset=${jobMarker.startOffset}&limit=1`);
    const first = parseMarker(JSON.parse(body)[0]);
    return first && first.status !== "running" ? "-1" : jobMarker.startOffset;
  }
  /**
   * Return the status of a job that has ended.
   * @param {JobInfo} last The status that its last marker has announced.
   */
  async fetchFinalStatus(last) {
    if (hasFinalMarker(last)) return last;
    const { leaseExpired } = await this.head();
    return getJob({ closed: true, leaseExpired, jobMarker: last });
  }
  /**
   * Yield the pages after an offset, until the stream is closed. Throw if the signal aborts.
   * @param {string} offset
   * @returns {AsyncGenerator<{messages: any[], offset: string}, void, void>}
   */
  async *follow(offset) {
    for await (const event of iterate(new EventRead(this.#getMultiplexer, this.#path, offset), this.signal)) {
      if (event.type === "data") yield { messages: (
        /** @type {any[]} */
        event.data
      ), offset: event.offset };
    }
    throwIfAborted(this.signal);
  }
  /**
   * Send a read, and repeat it after a transient failure.
   * @param {"GET" | "HEAD"} method
   * @returns {Promise<{headers: Headers, body: string}>}
   */
  async request(method, query = "") {
    const { signal } = this;
    for (let failures = 1; ; failures++) {
      throwIfAborted(signal);
      try {
        const response = await this.#transport.sendWithFailover(encodePath(this.#path) + query, { method, signal });
        if (response.ok) return { headers: response.headers, body: await response.text() };
        throw await this.#readError(response);
      } catch (error) {
        if (signal?.aborted || error instanceof ReadError && !this.#transport.isTransient(error)) throw error;
        this.#transport.onRetry(
          /** @type {Error} */
          error
        );
      }
      await sleep(backoffMs(failures), signal);
    }
  }
  /** @param {Response} response */
  async #readError(response) {
    const { status } = response;
    const problem = await response.json().catch(() => null);
    const code = { 403: "forbidden", 404: "not_found", 410: "deleted" }[status];
    return new ReadError({ code, message: `cannot read ${this.#path}: status ${status}`, ...problem?.error, status });
  }
};
async function* followJob(reader, resume) {
  if (resume && hasFinalMarker(resume)) return;
  try {
    const head = resume ? void 0 : await reader.head();
    const offset = resume?.offset ?? await reader.findAttemptStart(head?.jobMarker);
    const tail = head?.tail ?? offset;
    let state = resume ?? { ...PENDING, messages: [], offset };
    for await (const page of reader.follow(state.offset)) {
      state = { ...state, messages: [...state.messages], offset: page.offset };
      for (const message of page.messages) {
        const job = parseMarker(message);
        if (job) Object.assign(state, job);
        if (job?.status === "running") state.messages = [];
        if (message?.$attempt === void 0) state.messages.push(message);
        else if ("output" in message) state.messages.push(message.output);
      }
      yield state;
      if (hasFinalMarker(state) && state.offset >= tail) return;
    }
    const final = await reader.fetchFinalStatus(state);
    if (final.status !== state.status) yield { ...state, ...final };
  } catch (error) {
    if (!reader.signal?.aborted) throw error;
  }
}

// client/js/connection/job-log.js
var PAGE_QUERY = "?tail=10000&tail_bytes=65536";
var MAX_SCAN_BYTES = 1 << 20;
var LINE_FEED = 10;
async function readLog(reader, { offset, data }, lines = 200) {
  if (!(lines >= 0)) throw new RangeError(`lines must not be negative, got ${lines}`);
  let start = findLastLines(data, lines);
  let scannedBytes = 0;
  while (start === void 0 && offset !== null && scannedBytes < MAX_SCAN_BYTES) {
    const { headers, body } = await reader.request("GET", `${PAGE_QUERY}&before=${offset}`);
    scannedBytes += body.length;
    const log = extractLog(JSON.parse(body));
    data = concatenate([log.data, data]);
    offset = log.hasAttemptStart || headers.has("stream-at-start") ? null : headers.get("stream-start-offset");
    start = findLastLines(data, lines);
  }
  start ??= offset === null ? 0 : findFirstCharacter(data);
  const earlier = start > 0 || offset !== null ? { offset, data: data.slice(0, start) } : null;
  return { data: data.slice(start), text: createDecoder().decode(data.subarray(start)), earlier };
}
async function* followLog(reader, lines = 200) {
  try {
    const head = await reader.head();
    const empty = { data: new Uint8Array(), earlier: null };
    const isWhole = lines === Infinity;
    const offset = isWhole ? await reader.findAttemptStart(head.jobMarker) : head.tail;
    const existing = isWhole ? empty : await readLog(reader, { offset, data: empty.data }, lines);
    let decoder = createDecoder();
    let job = getJob({ ...head, jobMarker: head.jobMarker ?? await readLastStatus(reader, head.tail) });
    const isComplete = (head.closed || hasFinalMarker(job)) && offset === head.tail;
    yield { ...job, ...existing, text: decoder.decode(existing.data, { stream: !isComplete }), reset: true };
    if (isComplete) return;
    for await (const page of reader.follow(offset)) {
      const { announced, data, hasAttemptStart } = extractLog(page.messages);
      const newStatus = page.offset > head.tail ? announced : void 0;
      if (hasAttemptStart) decoder = createDecoder();
      job = newStatus ?? job;
      if (newStatus || data.length > 0) {
        yield { ...job, data, text: decoder.decode(data, { stream: true }), earlier: null, reset: hasAttemptStart };
      }
      if (hasFinalMarker(job) && page.offset >= head.tail) break;
    }
    const final = await reader.fetchFinalStatus(job);
    const text = decoder.decode();
    if (final.status !== job.status || text) yield { ...final, ...empty, text, reset: false };
  } catch (error) {
    if (!reader.signal?.aborted) throw error;
  }
}
async function readLastStatus(reader, tail) {
  const { body } = await reader.request("GET", `${PAGE_QUERY}&before=${tail}`);
  const messages = JSON.parse(body);
  const last = messages.filter((message) => message?.$attempt !== void 0).at(-1);
  return last && (parseMarker(last) ?? { status: "running", attempt: last.$attempt, reason: null });
}
function extractLog(messages) {
  const encoder = new TextEncoder();
  let announced;
  let parts = [];
  let hasAttemptStart = false;
  for (const message of messages) {
    if (message?.$attempt === void 0) continue;
    announced = parseMarker(message) ?? announced;
    if (message.status === "running") {
      hasAttemptStart = true;
      parts = [];
    } else if (message.text !== void 0) {
      parts.push(encoder.encode(message.text));
    } else if (message.base64 !== void 0) {
      parts.push(decodeBase64(message.base64));
    }
  }
  return { announced, data: concatenate(parts), hasAttemptStart };
}
function findLastLines(data, lines) {
  let start = data.length;
  for (let count = 0; count < lines; count++) {
    start = start < 2 ? 0 : data.lastIndexOf(LINE_FEED, start - 2) + 1;
    if (start === 0) return void 0;
  }
  return start;
}
function findFirstCharacter(data) {
  let start = 0;
  while (start < 3 && ((data[start] ?? 0) & 192) === 128) start++;
  return start;
}
function concatenate(parts) {
  const data = new Uint8Array(parts.reduce((size, part) => size + part.length, 0));
  let position = 0;
  for (const part of parts) {
    data.set(part, position);
    position += part.length;
  }
  return data;
}
function createDecoder() {
  return new TextDecoder("utf-8", { ignoreBOM: true });
}

// client/js/connection/read-limit.js
var LASTING_LIMITS = ["live_reads", "unauthenticated_reads"];
var MAX_WAIT_S = 55;
var ReadLimitMonitor = class {
  /** @type {Map<string | null, ReadError>} The errors of the waiting reads, by path. The prefix has the key null. */
  #refusals = /* @__PURE__ */ new Map();
  /** @type {Set<string>} The streams that were open when their reads reached the tail. */
  #livePaths = /* @__PURE__ */ new Set();
  /** Whether such a stream has had a page in the current second. */
  #hasLivePage = false;
  #waitedS = 0;
  /** @type {ReturnType<typeof setInterval> | undefined} */
  #timer;
  #prefix;
  #read;
  /**
   * @param {string} prefix
   * @param {{queue: unknown[], end: (error: ReadError) => void}} read It is ended once reads have waited for too long.
   */
  constructor(prefix, read) {
    this.#prefix = prefix;
    this.#read = read;
  }
  /**
   * Record a transient error of a stream's read, or of the prefix if `path` is null.
   * @param {string | null} path
   * @param {Error} error
   */
  recordRetry(path, error) {
    if (error instanceof ReadError && error.status === 429) {
      if (!LASTING_LIMITS.includes(error.limit ?? "")) return;
      this.#refusals.set(path, error);
      this.#timer ??= setInterval(() => this.#countSecond(), 1e3);
    } else if (path === null) {
      this.#refusals.clear();
    } else {
      this.#refusals.delete(path);
    }
  }
  /**
   * @param {string} path
   * @param {Control} control
   */
  recordPage(path, { upToDate, streamClosed }) {
    this.#refusals.delete(path);
    if (this.#livePaths.has(path) && !streamClosed) {
      this.#hasLivePage = true;
      return;
    }
    this.#waitedS = 0;
    if (upToDate && !streamClosed) this.#livePaths.add(path);
  }
  recordListed() {
    this.#refusals.delete(null);
  }
  /** @param {string} path A stream that was deleted or has failed. */
  forget(path) {
    this.#refusals.delete(path);
    this.#livePaths.delete(path);
  }
  stop() {
    clearInterval(this.#timer);
    this.#timer = void 0;
    this.#waitedS = 0;
  }
  #countSecond() {
    const [refusal] = this.#refusals.values();
    if (!refusal) return this.stop();
    if (this.#hasLivePage || this.#read.queue.length === 0) this.#waitedS++;
    this.#hasLivePage = false;
    if (this.#waitedS < MAX_WAIT_S) return;
    const { status, code, limit } = refusal;
    const message = `cannot follow every stream under "${this.#prefix}": the limit ${limit} has been full for ${MAX_WAIT_S} s (${refusal.message}); follow fewer streams, or use a token with a higher live-reads limit`;
    this.#read.end(new ReadError({ status, code, limit, message }));
  }
};

// client/js/connection/prefix.js
var PrefixMember = class extends Entry {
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
      this.#prefix.limitMonitor.recordPage(this.#decoder.path, fields);
      this.#decoder.decode(payload, fields);
      if (fields.streamClosed) this.#finish();
    } else if (event === "error") {
      this.#finish();
      this.#prefix.limitMonitor.forget(this.#decoder.path);
      const isReportedByPrefix = ["not_found", "deleted"].includes(fields.code);
      if (isReportedByPrefix) return;
      this.#prefix.push({ type: "error", path: this.#decoder.path, error: new ReadError(fields) });
    }
  }
  /** @param {Error} error */
  handleRetry(error) {
    this.#prefix.limitMonitor.recordRetry(this.#decoder.path, error);
  }
  /** @param {ReadError} [error] The reason why the server has refused the whole request. */
  end(error) {
    this.#prefix.end(error);
  }
  #finish() {
    this.isFinished = true;
    this.unsubscribe();
  }
};
var PrefixRead = class extends Read {
  /** @type {Map<string, PrefixMember>} By path. */
  #members = /* @__PURE__ */ new Map();
  /** @type {Set<string>} The members that the current response has not reported yet. */
  #unconfirmedPaths = /* @__PURE__ */ new Set();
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
    this.limitMonitor = new ReadLimitMonitor(prefix, this);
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
  /** @param {ReadError} [error] */
  end(error) {
    this.limitMonitor.stop();
    super.end(error);
  }
  /** @type {(error: Error, url?: string) => void} */
  handleRetry(error, url) {
    if (url !== void 0) {
      const member = this.#members.get(decodeURIComponent(url));
      if (member?.isReadByPrefix) member.handleRetry(error);
    } else if (this.#entry.include !== "changes") {
      this.limitMonitor.recordRetry(null, error);
    }
  }
  /** @type {(event: string, fields: any, payload: string, url?: string) => void} */
  handle(event, fields, payload, url) {
    if (url === void 0) {
      if (event === "error") this.end(new ReadError(fields));
      if (event === "started") this.#entry.offset = fields.offset;
      if (event !== "listed") return;
      this.#entry.offset = void 0;
      this.limitMonitor.recordListed();
      for (const path2 of this.#unconfirmedPaths) this.#handleDeleted(path2);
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
  #handleChanged(path, { contentType, metadata, closed, leaseExpired, jobMarker }) {
    const state = { contentType, metadata, closed, leaseExpired, ...jobMarker && { jobMarker } };
    this.push({ type: "changed", path, ...state }, JSON.stringify(metadata).length);
  }
  /** @param {string} path */
  #handleDeleted(path) {
    this.#members.get(path)?.unsubscribe();
    this.#members.delete(path);
    this.limitMonitor.forget(path);
    this.#unconfirmedPaths.delete(path);
    this.push({ type: "deleted", path });
  }
};

// client/js/connection/listing.js
var MAX_LIST_LIMIT = 1e3;
var REFRESH_INTERVAL_MS = 250;
async function list(transport, prefix, { descending, after = "", limit = 100, signal } = {}) {
  const query = new URLSearchParams({ prefix, after, limit: String(limit), order: descending ? "desc" : "asc" });
  const response = await transport.sendWithFailover(`?${query}`, { signal });
  if (response.ok) return response.json();
  const problem = await response.json().catch(() => null);
  throw new ReadError({ ...problem?.error, status: response.status });
}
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
        await sleep(REFRESH_INTERVAL_MS + backoffMs(++failures), changes.ended).catch(() => {
        });
        continue;
      }
      failures = 0;
      lowestPath = page[limit - 1]?.path ?? "";
      const json = JSON.stringify(page);
      if (json !== previousJson) yield page;
      previousJson = json;
      await sleep(REFRESH_INTERVAL_MS, changes.ended).catch(() => {
      });
    }
    if (changes.error && !signal?.aborted) throw changes.error;
  } finally {
    signal?.removeEventListener("abort", end);
    end();
  }
}
async function tryListNewest(transport, changes, limit) {
  try {
    const streams = [];
    let after = "";
    while (after !== void 0 && streams.length < limit) {
      const options = { descending: true, limit: limit - streams.length, signal: changes.ended };
      const page = await list(transport, changes.prefix, { ...options, after });
      streams.push(...page.streams);
      after = page.next;
    }
    return streams;
  } catch (error) {
    if (error instanceof ReadError && !transport.isTransient(error)) throw error;
    if (!changes.hasEnded) transport.onRetry(
      /** @type {Error} */
      error
    );
  }
}
var ChangeTracker = class extends PrefixRead {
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
      await new Promise((resolve) => this.wake = () => resolve(void 0));
    }
    this.hasMissedChanges = false;
    this.#highestPath = "";
    return !this.hasEnded;
  }
  /** @param {ReadError} [error] */
  end(error) {
    super.end(error);
    this.#lifetime.abort();
  }
};
function sortsBefore(path, other) {
  let index = 0;
  while (index < path.length && path[index] === other[index]) index++;
  return (path.codePointAt(index) ?? -1) < (other.codePointAt(index) ?? -1);
}

// client/js/connection/missing-route.js
var MAX_OUTAGE_MS = 6e4;
var REPORT_LIFETIME_MS = 3e5;
var MAX_OUTAGES = 1e4;
var MISSING_ROUTE_TEXT = "a proxy has responded with status 404, probably because the server is restarting";
var MissingRouteDetector = class {
  #isServerKnown = false;
  /** @type {Map<string, Outage>} By method and path. */
  #outages = /* @__PURE__ */ new Map();
  /** Whether `confirmServer` has been called. */
  get isServerKnown() {
    return this.#isServerKnown;
  }
  /** Record that this project's server or chat backend has responded, which proves that the URL is right. */
  confirmServer() {
    this.#isServerKnown = true;
  }
  /**
   * Record a response, and return whether it counts as a 502. Pass every response, because any other ends an outage.
   * @param {string} method
   * @param {string | URL} url
   * @param {ResponseHead} response
   */
  detect(method, url, response) {
    const isSuspect = this.#isServerKnown && isBareNotFound(response);
    if (!isSuspect && this.#outages.size === 0) return false;
    const key = `${method} ${new URL(url, "http://localhost").pathname}`;
    const previous = this.#outages.get(key);
    this.#outages.delete(key);
    if (!isSuspect) return false;
    const nowMs = Date.now();
    const firstAtMs = previous && !hasExpired(previous, nowMs) ? previous.firstAtMs : nowMs;
    this.#outages.set(key, { firstAtMs, lastAtMs: nowMs });
    if (this.#outages.size > MAX_OUTAGES) {
      const [oldestKey] = this.#outages.keys();
      this.#outages.delete(oldestKey);
    }
    return nowMs - firstAtMs < MAX_OUTAGE_MS;
  }
};
function isPlainAppend(method, headers) {
  if (method.toUpperCase() !== "POST") return false;
  const isDeduplicated = headers.has("producer-id") || headers.has("stream-seq");
  const isConditional = headers.has("stream-expected-offset") || (headers.get("if-match") ?? "*") !== "*";
  const isLast = headers.get("stream-closed")?.toLowerCase() === "true";
  return !isDeduplicated && !isConditional && !isLast;
}
function hasExpired({ firstAtMs, lastAtMs }, nowMs) {
  const wasReported = lastAtMs - firstAtMs >= MAX_OUTAGE_MS;
  return nowMs - lastAtMs >= (wasReported ? REPORT_LIFETIME_MS : MAX_OUTAGE_MS);
}
function isBareNotFound({ status, headers }) {
  if (status !== 404) return false;
  const isJson = /^application\/([^;]+\+)?json\s*(;|$)/i.test(headers.get("content-type") ?? "");
  const isNoStore = /\bno-store\b/i.test(headers.get("cache-control") ?? "");
  return !isJson && !isNoStore;
}

// client/js/connection/page-cache.js
var isCached = false;
var listeners = /* @__PURE__ */ new Set();
function isPageCached() {
  trackPage();
  return isCached;
}
function watchPageCache(listener) {
  trackPage();
  listeners.add(listener);
  return () => {
    listeners.delete(listener);
  };
}
function waitForRestore() {
  return new Promise((resolve) => {
    const unwatch = watchPageCache(() => {
      unwatch();
      resolve();
    });
  });
}
function trackPage() {
  globalThis.addEventListener?.("pagehide", handleTransition);
  globalThis.addEventListener?.("pageshow", handleTransition);
}
function handleTransition({ type, persisted }) {
  if (!persisted) return;
  isCached = type === "pagehide";
  for (const listener of [...listeners]) listener();
}

// client/js/connection/timeouts.js
var SILENCE_TIMEOUT_MS = 13e3;
var MIN_UPLOAD_BYTES_PER_MS = 32;
var BROWSER_POOL_SIZE = 6;
var PROBE_TIMEOUT_MS = 1e3;
async function sendWithTimeouts(send, init, { responseMs, silenceMs, onTimeout, failsOnPageHide = false }) {
  const isInterruptible = failsOnPageHide && (init.method ?? "GET") === "GET";
  if (isInterruptible && isPageCached()) await waitForRestore();
  const request = new AbortController();
  const { signal, release } = combineSignals(init.signal, request.signal);
  const bodyBytes = typeof init.body === "string" || init.body instanceof Uint8Array ? init.body.length : 0;
  const timeoutMs = responseMs + Math.round(bodyBytes / MIN_UPLOAD_BYTES_PER_MS);
  let failure;
  function fail(error) {
    failure = error;
    request.abort(error);
  }
  const timer = setTimeout(() => {
    fail(silenceError(timeoutMs));
    onTimeout();
  }, timeoutMs);
  const unwatch = isInterruptible ? watchPageCache(() => fail(pageHideError())) : void 0;
  try {
    const response = await send({ ...init, signal });
    if (response.status !== 200 || !response.body || init.method?.toUpperCase() === "HEAD") {
      release();
      return response;
    }
    const reader = response.body.getReader();
    reader.closed.then(release, release);
    return new StreamingResponse(withSilenceTimeout(reader, silenceMs, onTimeout, failsOnPageHide), response);
  } catch (error) {
    release();
    throw failure ?? error;
  } finally {
    clearTimeout(timer);
    unwatch?.();
  }
}
function withSilenceTimeout(reader, silenceMs = SILENCE_TIMEOUT_MS, onTimeout = () => {
}, failsOnPageHide = false) {
  const source = {
    start(controller) {
      if (!failsOnPageHide) return;
      function failIfCached() {
        if (!isPageCached()) return;
        controller.error(pageHideError());
        reader.cancel().catch(() => {
        });
      }
      const unwatch = watchPageCache(failIfCached);
      reader.closed.then(unwatch, unwatch);
      failIfCached();
    },
    async pull(controller) {
      const timer = setTimeout(() => {
        controller.error(silenceError(silenceMs));
        reader.cancel().catch(() => {
        });
        onTimeout();
      }, silenceMs);
      const chunk = await reader.read().finally(() => clearTimeout(timer));
      if (chunk.done) controller.close();
      else controller.enqueue(chunk.value);
    },
    cancel: (reason) => reader.cancel(reason)
  };
  return new ReadableStream(source, { highWaterMark: 0 });
}
function closeDeadConnections(send, url, credentials) {
  if (!globalThis.location) return;
  const signal = AbortSignal.timeout(PROBE_TIMEOUT_MS);
  for (let count = 0; count < BROWSER_POOL_SIZE; count++) sendProbe(send, url, credentials, signal);
}
async function sendProbe(send, url, credentials, signal) {
  const probeUrl = new URL("/durable-streams.js", new URL(url, globalThis.location?.href)).href;
  await send(probeUrl, { method: "HEAD", cache: "no-store", credentials, signal }).catch(() => {
  });
}
function pageHideError() {
  return new TypeError("network error: the page has entered the back/forward cache");
}
function silenceError(durationMs) {
  return new TypeError(`network error: the server was silent for ${durationMs} ms`);
}

// client/js/connection/multiplexer.js
var DEBOUNCE_MS = 50;
var MAX_DEBOUNCE_MS = 500;
var MIN_HEALTHY_MS = 1e3;
var WATCHDOG_INTERVAL_MS = 1e3;
var CONNECT_TIMEOUT_MS = 1e4;
var SMALL_BODY_BYTES = 8e3;
var MAX_READS = 1e3;
var KEPT_SHARE = 0.9;
var UNAVAILABLE_TIMEOUT_MS = 5e3;
var FALLBACK_MS = 6e4;
var Multiplexer = class {
  /** @type {ConnectionState} */
  state = "connecting";
  /** The stream root of the latest request. */
  root = "";
  /**
   * By ID. IDs are not reused, so a removed read gets no events.
   * @type {Map<string, StreamRead | EventRead | PrefixRead | PrefixMember>}
   */
  #reads = /* @__PURE__ */ new Map();
  /** The sum of the reads' `entryBytes`. */
  #bodyBytes = 0;
  #maxReads = MAX_READS;
  /** Whether the server has refused a read of the current request as one too many. */
  #isOverfull = false;
  /** The reads whose ID is lower were part of a request that the server accepted. */
  #firstNewId = 0;
  #nextId = 0;
  /** @type {WeakSet<object>} The reads that have caused a renewal of the token, and have not succeeded since. */
  #forbiddenReads = /* @__PURE__ */ new WeakSet();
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
    const delayMs = id === "0" ? 0 : DEBOUNCE_MS;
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
    this.#maxDebounceTimer = void 0;
    this.#request.abort();
  }
  /** Replace the request with one that has the current reads and offsets, and serve it until it ends. */
  async #open() {
    this.#abort();
    if (isPageCached()) return;
    const request = new AbortController();
    this.#request = request;
    const transport = this.#transport;
    const { root } = transport;
    this.root = root;
    this.#isOverfull = false;
    const startedAt = Date.now();
    const health = { deadline: startedAt + CONNECT_TIMEOUT_MS, unavailableSince: /* @__PURE__ */ new Map() };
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
      if (!transport.hasMultiplexed && error instanceof TypeError && this.#failures > 2 * transport.roots.length) {
        this.#fallBack();
      }
      if (!error) return;
      for (const read of this.#reads.values()) read.handleRetry(error);
      transport.onRetry(error);
    };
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
      retry(
        /** @type {Error} */
        error
      );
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
    const wrongRoot = { message: `${root} is not the stream root of a server with multiplexed reads` };
    const error = new ReadError({ ...status === 404 ? wrongRoot : problem?.error, status });
    if (this.#transport.isTransient(error, this.#init.headers)) throw error;
    if (status !== 401 && error.code !== "bad_request" && this.#isLarge(body)) throw this.#limitBodies(body, error);
    const newReads = [...this.#reads].filter(
      ([id, read]) => Number(id) >= this.#firstNewId && !(read instanceof PrefixMember)
    );
    if ((status === 400 || status === 413) && this.#transport.hasMultiplexed && newReads.length > 0) {
      for (const [, read] of newReads) read.end(read instanceof StreamRead ? void 0 : error);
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
    const send = (text) => this.#transport.send(url, { ...this.#init, body: text, signal }, { isRepeatable: true });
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
    let payload = "";
    let discarded = 0;
    for (; ; ) {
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
};

// client/js/connection/connection-limit.js
var PROBE_TIMEOUT_MS2 = 8e3;
var MAX_PROBES = 3;
var TOO_MANY_CONNECTIONS = {
  status: 429,
  code: "too_many_connections",
  message: "the live reads leave no connection for other requests: a browser opens only six HTTP/1.1 connections to a host; follow fewer streams, or serve HTTP/2"
};
var ConnectionLimitMonitor = class {
  #isChecking = false;
  #isOutdated = false;
  #transport;
  /** @param {Transport} transport */
  constructor(transport) {
    this.#transport = transport;
  }
  /**
   * Fail the reads of the newest additional request if no connection is free.
   * @param {string} root
   * @param {RequestCredentials} [credentials]
   */
  async check(root, credentials) {
    this.#isOutdated = true;
    if (this.#isChecking) return;
    this.#isChecking = true;
    let timeouts = 0;
    while (this.#isOutdated && this.#findAdditional()) {
      this.#isOutdated = false;
      const readCount = this.#countReads();
      const signal = AbortSignal.timeout(PROBE_TIMEOUT_MS2);
      await sendProbe(this.#transport.fetch, root, credentials, signal);
      if (signal.aborted && this.#isConnectedTo(root)) {
        timeouts = this.#countReads() < readCount ? 0 : timeouts + 1;
        this.#isOutdated = true;
      } else {
        timeouts = 0;
      }
      if (timeouts >= MAX_PROBES) this.#findAdditional()?.fail(new ReadError(TOO_MANY_CONNECTIONS));
    }
    this.#isChecking = false;
  }
  /** Return the newest multiplexer that has the same credentials as an older one. */
  #findAdditional() {
    const all = [...this.#transport.multiplexers];
    return all.filter((each) => all.find(({ key }) => key === each.key) !== each).pop();
  }
  #countReads() {
    return [...this.#transport.multiplexers].reduce((sum, each) => sum + each.readCount, 0);
  }
  /** @param {string} root */
  #isConnectedTo(root) {
    return [...this.#transport.multiplexers].some((each) => each.root === root && each.state === "connected");
  }
};

// client/js/connection/token-cache.js
var TOKEN_TIMEOUT_MS = 5e3;
var TOKEN_PATTERN = /^[!-~]{1,8000}$/;
var TokenCache = class {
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
    return this.#token ?? this.renew();
  }
  /** Call the function, and return its result. If it fails, the previous token stays in use. */
  renew() {
    this.#pending ??= this.#requestWithTimeout().finally(() => this.#pending = void 0);
    return this.#pending;
  }
  /** @param {string} rejectedToken */
  discard(rejectedToken) {
    if (this.#token === rejectedToken) this.#token = void 0;
  }
  /** @returns {Promise<string | null>} */
  #requestWithTimeout() {
    return new Promise((resolve, reject) => {
      const onTimeout = () => reject(new Error(`the token function did not return within ${TOKEN_TIMEOUT_MS} ms`));
      const timer = setTimeout(onTimeout, TOKEN_TIMEOUT_MS);
      this.#request().then(resolve, reject).finally(() => clearTimeout(timer));
    });
  }
  /** Call the function. A token that arrives after the timeout is still stored, so that a slow backend works. */
  async #request() {
    let result;
    try {
      result = await this.#getToken();
    } catch (cause) {
      throw new Error(`the token function failed: ${cause}`, { cause });
    }
    this.isLoggedOut = result === null;
    if (result === null) {
      this.#token = void 0;
      return null;
    }
    if (typeof result !== "string" || !TOKEN_PATTERN.test(result.trim())) {
      throw new Error("the token function must return a bearer token, or null if the user is logged out");
    }
    this.#token = result.trim();
    return this.#token;
  }
};

// client/js/connection/transport.js
var TRANSPORT = /* @__PURE__ */ Symbol.for("durable-streams-cluster.transport");
var READ_TIMEOUTS = { responseMs: 2e4 };
var LIVE_READ_TIMEOUTS = { responseMs: 45e3, silenceMs: 45e3 };
var IDEMPOTENT_WRITE_TIMEOUTS = { responseMs: 1e4 };
var LOGGED_OUT = { status: 401, code: "logged_out", message: "the user is logged out" };
var MISSING_ROUTE = { status: 502, code: "http_error", message: MISSING_ROUTE_TEXT };
var Transport = class {
  /** The time until which live reads use plain requests. */
  fallbackUntil = 0;
  hasMultiplexed = false;
  /** The limit on the entries of one multiplexed request. It is lowered once a large request has been blocked. */
  maxBodyBytes = Infinity;
  /** @type {Set<Multiplexer>} */
  multiplexers = /* @__PURE__ */ new Set();
  /** @type {ConnectionState} */
  #reportedState = "idle";
  /** @type {Set<(state: ConnectionState) => void>} */
  #stateListeners = /* @__PURE__ */ new Set();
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
    if (status === 401) return code !== "logged_out" && this.usesToken(headers);
    return status === 408 || status === 429 || status >= 500 && status !== 501;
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
    let timeouts = isIdempotent ? IDEMPOTENT_WRITE_TIMEOUTS : void 0;
    if (isRead) timeouts = new URL(this.root + url).searchParams.has("live") ? LIVE_READ_TIMEOUTS : READ_TIMEOUTS;
    for (let attemptsLeft = isRead ? this.roots.length - 1 : 0; ; attemptsLeft--) {
      const root = this.root;
      try {
        const send = (options) => this.send(root + url, options, { isRepeatable });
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
    const tokens = this.usesToken(headers) && !url.searchParams.has("access_token") ? this.#tokens : void 0;
    for (let mayRepeat = !(init.body instanceof ReadableStream); ; mayRepeat = false) {
      const token = await tokens?.get();
      this.reportState();
      if (token === null) return toErrorResponse(LOGGED_OUT);
      if (token) headers.set("authorization", `Bearer ${token}`);
      const response = await this.fetch(url.href, { ...init, headers, credentials });
      if (!token || response.status !== 401 && response.status !== 403) return response;
      if (response.status === 401) tokens?.discard(token);
      if (!mayRepeat) return response;
      if (response.status === 403) await this.renewToken();
      await response.body?.cancel();
    }
  }
};
function resolveUrl(url) {
  return new URL(url, globalThis.document?.baseURI ?? globalThis.location?.href).href;
}

// client/js/connection/connect.js
function connect(options) {
  return createConnection(options, new MissingRouteDetector());
}
function createConnection(options, missingRoutes) {
  const transport = new Transport(options, missingRoutes);
  const idleReads = /* @__PURE__ */ new Set();
  function groupBy(headers, credentials = options.credentials) {
    const key = JSON.stringify([credentials, ...headers]);
    function getMultiplexer2(entryBytes) {
      const existing = [...transport.multiplexers].find((each) => each.key === key && each.hasRoomFor(entryBytes));
      return existing ?? new Multiplexer(transport, key, { headers, credentials });
    }
    return { key, getMultiplexer: getMultiplexer2 };
  }
  async function multiplexedFetch(input, init = {}) {
    const url = transport.toRelative(input instanceof Request ? input.url : input);
    if (url === void 0) return transport.fetch(input, init);
    if (input instanceof Request) init = await toInit(new Request(input, init));
    const live = Date.now() < transport.fallbackUntil ? void 0 : parseLiveRead(url, init);
    if (!live) return transport.sendWithFailover(url, init);
    throwIfAborted(init.signal);
    const group = groupBy(live.headers, init.credentials);
    const key = `${group.key} ${live.url}`;
    const read = [...idleReads].find((idle) => idle.key === key && idle.continuesAt(live.offset)) ?? new StreamRead(group.getMultiplexer, key, live.url, live.offset);
    const response = await respond(read, idleReads, live.isSse, init.signal);
    return response ?? transport.sendWithFailover(url, init);
  }
  const { getMultiplexer } = groupBy(new Headers());
  const connection = {
    fetch: multiplexedFetch,
    follow: (prefix, { include = "data", offset, signal } = {}) => iterate(new PrefixRead(getMultiplexer, prefix, include, offset), signal),
    followStream: (path, { offset, reportUpToDate, signal } = {}) => iterate(new EventRead(getMultiplexer, path, offset, reportUpToDate), signal),
    followJob: (path, { resume, signal } = {}) => followJob(new JobReader(transport, getMultiplexer, path, signal), resume),
    followLog: (path, { lines, signal } = {}) => followLog(new JobReader(transport, getMultiplexer, path, signal), lines),
    readLog: (path, before, { lines, signal } = {}) => readLog(new JobReader(transport, getMultiplexer, path, signal), before, lines),
    list: (prefix, listOptions) => list(transport, prefix, listOptions),
    followNewest: (prefix, { limit = 50, signal } = {}) => followNewest(transport, new ChangeTracker(getMultiplexer, prefix), limit, signal),
    get state() {
      return transport.state;
    }
  };
  return Object.assign(connection, { [TRANSPORT]: transport });
}
export {
  ReadError,
  connect,
  getJob
};
