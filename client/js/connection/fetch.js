// A `fetch` function that answers the live requests of the official clients from multiplexed reads.

import { abortReason, throwIfAborted } from "./abort.js";
import { ReadError } from "./errors.js";
import { Read } from "./read.js";
import { StreamingResponse, toErrorResponse } from "./response.js";
import { decodePayload, encodeEvents } from "./sse.js";

/** @import { Multiplexer } from "./multiplexer.js" */

/** How long a response of `fetch` lasts. As with a server's responses, the limit frees reads that a caller leaks. */
const RESPONSE_LIFETIME_MS = 30_000;
/** How long a read stays subscribed after such a response, for the caller's next request. */
const LINGER_MS = 5000;

/**
 * The read of one stream. It serves consecutive requests of one caller of `fetch`.
 * @typedef {{streamNextOffset: string, streamCursor?: string, upToDate?: boolean, streamClosed?: boolean}} Control
 * @typedef {{payload: string, control: Control}} Page
 * @extends {Read<Page>}
 */
export class StreamRead extends Read {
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
export async function respond(read, idleReads, isSse, signal) {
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
    events?.error(abortReason(signal));
    events = undefined;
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
    return toLongPollResponse(page?.payload ?? "", /** @type {Control} */ (read.delivered), read.format);
  }
  const firstPage = page;
  /** @type {UnderlyingDefaultSource<Uint8Array<ArrayBuffer>>} */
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
  return new StreamingResponse(new ReadableStream(source, { highWaterMark: 0 }), { headers });
}

/**
 * Return the parts of a live read, or undefined for any other request.
 * @param {string} relativeUrl
 * @param {RequestInit} init
 */
export function parseLiveRead(relativeUrl, init) {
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
  return new StreamingResponse(decodePayload(payload, format), { headers });
}

/**
 * Return the options of a request, with a body that can be sent again.
 * @param {Request} request
 * @returns {Promise<RequestInit>}
 */
export async function toInit(request) {
  const { method, headers, signal, cache, redirect, keepalive } = request;
  const body = method === "GET" || method === "HEAD" ? undefined : await request.arrayBuffer();
  const credentials = request.credentials === "same-origin" ? undefined : request.credentials;
  return { method, headers, signal, cache, redirect, keepalive, body, credentials };
}
