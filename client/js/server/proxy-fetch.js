// A `fetch` function for model clients that sends requests through the durable proxy.
import { sleep } from "../connection/abort.js";
import { Cluster } from "./cluster.js";
import { withUserAgent } from "./user-agent.js";

const REQUEST_NAME = "durable-request";
/** How long an abort is retried. */
const ABORT_TIMEOUT_MS = 10_000;
const ABORT_INTERVAL_MS = 500;
/** The timeout of one read. It exceeds the server's long-poll timeout. */
const READ_TIMEOUT_MS = 90_000;
/** How long a read is retried. It leaves 30 seconds for the retries after a read that has timed out. */
const RESUME_TIMEOUT_MS = READ_TIMEOUT_MS + 30_000;
const RECORDING_CREATED = 201;
const REQUEST_ABORTED = 410;
const STATUSES_WITHOUT_BODY = [204, 205, 304];
const UNSENT_HEADERS = ["host", "content-length", "transfer-encoding"];
const UPSTREAM_PREFIX = "upstream-header-";
/** The headers that the proxy adds. An upstream header with such a name has `UPSTREAM_PREFIX`. */
const PROXY_HEADERS = [
  /^(stream|upstream|durable|access-control|cross-origin|content|x-content)-/,
  /^(accept-encoding|cache-control|date|location|referrer-policy|server|vary|www-authenticate)$/,
  /^(connection|keep-alive|transfer-encoding)$/,
];

/**
 * @typedef {object} ProxyOptions
 * @property {string | URL} url The URL of the proxy, such as `https://streams.example.com/v1/proxy`.
 * @property {string} secret One of the values of the `proxy.secret` setting, or a token with the `proxy` scope.
 * @property {typeof fetch} [fetch] Sends the requests to the proxy. The default is the global `fetch`.
 */

/**
 * Create the `fetch` option of a model client, such as an AI SDK provider or the OpenAI client. The proxy records each
 * response, and its body resumes after a broken connection. If a request has a `Durable-Request` header, a later
 * request with the same value receives the recorded response, and the model is not called again.
 *
 * The request's signal aborts the upstream call. So does cancelling the body, unless the request has that header.
 * @param {ProxyOptions} options
 * @returns {typeof fetch} Returns the response of the upstream server, or of the proxy if there is none. The header
 *   `Durable-Location` of a successful response is the recording's signed URL. Reading the body throws a `ClusterError`
 *   if it cannot be resumed within two minutes, or a `TypeError` if the upstream response has ended prematurely.
 * @throws {TypeError} The URL is not an absolute HTTP URL, or the secret is missing.
 */
export function proxyFetch(options) {
  if (!/^https?:\/\/[^?#]+$/.test(String(options.url))) {
    throw new TypeError(`invalid url "${options.url}": expected the proxy's URL, such as https://HOST/v1/proxy`);
  }
  if (!options.secret) throw new TypeError("secret is missing: pass proxy.secret, or a token with the proxy scope");
  const cluster = new Cluster({ url: new URL(options.url).origin, fetch: options.fetch });

  return async (input, init) => {
    // The signal of a new `Request` stops following the caller's signal once the request is garbage-collected.
    const signal = init?.signal ?? (input instanceof Request ? input.signal : undefined);
    const request = new Request(input, { ...init, signal: null });
    const body = await request.arrayBuffer();
    signal?.throwIfAborted();
    return new ProxiedCall(options, cluster, request, body, signal).receive();
  };
}

/** One upstream request. The constructor sends it. */
class ProxiedCall {
  #url;
  /** Retries reads and aborts. It has no token, because a signed URL needs none. */
  #cluster;
  #signal;
  #isNamedByCaller;
  /** @type {Record<string, string>} */
  #abortHeaders;
  /** @type {Promise<Response>} The proxy's response to the request. */
  #sending;
  /** The request outlives the caller's signal, because its response tells how to abort the recording. */
  #sendController = new AbortController();
  #readController = new AbortController();
  #offset = "-1";
  #isUpToDate = false;
  /** @type {string | undefined} How the recording has ended, once all of it has been read. */
  #outcome;

  /**
   * @param {ProxyOptions} options
   * @param {Cluster} cluster
   * @param {Request} request
   * @param {ArrayBuffer} body
   * @param {AbortSignal | undefined} signal
   */
  constructor(options, cluster, request, body, signal) {
    this.#url = new URL(options.url);
    this.#cluster = cluster;
    this.#signal = signal;
    const headers = toProxyHeaders(request, options.secret);
    this.#isNamedByCaller = Boolean(headers.get(REQUEST_NAME));
    // Until the response starts, only a name can identify the request.
    if (signal && !this.#isNamedByCaller) headers.set(REQUEST_NAME, crypto.randomUUID());
    this.#abortHeaders = { authorization: `Bearer ${options.secret}`, [REQUEST_NAME]: headers.get(REQUEST_NAME) ?? "" };
    const send = options.fetch ?? fetch;
    this.#sending = send(this.#url, { method: "POST", headers, body, signal: this.#sendController.signal });
    signal?.addEventListener("abort", this.#abort, { once: true });
  }

  /** Wait for the proxy's response, and rebuild the upstream response from it. */
  async receive() {
    const { signal } = this.#readController;
    /** @type {Response} */
    const head = await new Promise((resolve, reject) => {
      signal.addEventListener("abort", () => reject(signal.reason));
      this.#sending.then(resolve, reject);
    });
    const content = await head.arrayBuffer();
    const status = Number(head.headers.get("upstream-status") ?? head.status);
    const headers = restoreHeaders(head.headers);
    const isRecorded = head.status === RECORDING_CREATED;
    if (isRecorded) this.#cluster.confirmServer();
    if (isRecorded) headers.set("durable-location", this.#recordingUrl(head).href);
    else if (!headers.has("content-type"))
      headers.set("content-type", head.headers.get("content-type") ?? "text/plain");

    const hasBody = !STATUSES_WITHOUT_BODY.includes(status);
    if (isRecorded && hasBody) return new Response(this.#openBody(this.#recordingUrl(head)), { status, headers });
    // The request may still be in flight after an error of a load balancer, so the signal must still abort it.
    if (head.headers.has("upstream-status")) this.#detachSignal();
    return new Response(hasBody ? content : null, { status, headers });
  }

  /** @param {URL} url The recording's signed URL. */
  #openBody(url) {
    const source = {
      pull: (/** @type {ReadableStreamDefaultController<Uint8Array>} */ controller) => this.#pull(url, controller),
      cancel: () => {
        if (this.#isNamedByCaller) this.#readController.abort();
        else this.#abort();
      },
    };
    return new ReadableStream(source, { highWaterMark: 0 });
  }

  /**
   * Deliver the next bytes of a recording, or its end. An error has its own call, because it discards queued bytes.
   * @param {URL} url
   * @param {ReadableStreamDefaultController<Uint8Array>} controller
   */
  async #pull(url, controller) {
    while (this.#outcome === undefined) {
      const content = await this.#readPage(url);
      if (content.byteLength > 0) return controller.enqueue(new Uint8Array(content));
    }
    if (this.#outcome !== "complete") throw new TypeError(`the upstream response is incomplete: ${this.#outcome}`);
    controller.close();
  }

  /** @param {URL} url */
  async #readPage(url) {
    /** @type {Record<string, string>} */
    const mode = this.#isUpToDate ? { live: "long-poll" } : { paged: "true" };
    const page = await this.#cluster.request("GET", url, {
      query: { offset: this.#offset, ...mode },
      signal: this.#readController.signal,
      timeoutMs: RESUME_TIMEOUT_MS,
      attemptTimeoutMs: READ_TIMEOUT_MS,
    });
    const offset = page.headers.get("stream-next-offset");
    if (!offset) throw new TypeError("the proxy's response has no Stream-Next-Offset header");
    this.#offset = offset;
    this.#isUpToDate ||= page.headers.has("stream-up-to-date");
    if (page.headers.has("stream-closed")) {
      this.#outcome = page.headers.get("upstream-outcome") ?? "complete";
      this.#detachSignal();
    }
    return page.arrayBuffer();
  }

  #detachSignal() {
    this.#signal?.removeEventListener("abort", this.#abort);
  }

  /** End the call at once for the caller, and abort it upstream in the background. */
  #abort = () => {
    this.#detachSignal();
    this.#readController.abort(this.#signal?.reason);
    if (this.#outcome !== undefined) return;
    this.#abortUpstream()
      .catch((error) => console.warn("failed to abort proxied request", error))
      .finally(() => this.#sendController.abort());
  };

  /** An abort can overtake the request, so repeat it until the proxy has answered the request. */
  async #abortUpstream() {
    const signal = AbortSignal.timeout(ABORT_TIMEOUT_MS);
    const options = { query: { action: "abort" }, headers: this.#abortHeaders, signal };
    const answered = this.#sending.catch(() => null);
    let head = await Promise.race([answered, sleep(0)]);
    while (head === undefined) {
      await this.#cluster.request("PATCH", this.#url, options);
      head = await Promise.race([answered, sleep(ABORT_INTERVAL_MS, signal)]);
    }
    if (head?.status === REQUEST_ABORTED) return;
    // Prefer the signed URL, which cannot refer to a later request with the same name.
    const url = head?.status === RECORDING_CREATED ? this.#recordingUrl(head) : this.#url;
    await this.#cluster.request("PATCH", url, options);
  }

  /** @param {Response} head */
  #recordingUrl(head) {
    return new URL(String(head.headers.get("location")), this.#url);
  }
}

/**
 * @param {Request} request
 * @param {string} secret
 */
function toProxyHeaders(request, secret) {
  const headers = withUserAgent(request.headers);
  for (const name of UNSENT_HEADERS) headers.delete(name);
  const authorization = headers.get("authorization");
  if (authorization !== null) headers.set("upstream-authorization", authorization);
  headers.set("authorization", `Bearer ${secret}`);
  headers.set("upstream-url", request.url.split("#")[0]);
  headers.set("upstream-method", request.method);
  return headers;
}

/**
 * Return the upstream headers in a response of the proxy, under their original names.
 * @param {Headers} headers
 */
function restoreHeaders(headers) {
  const restored = new Headers();
  headers.forEach((value, name) => {
    if (name.startsWith(UPSTREAM_PREFIX)) restored.append(name.slice(UPSTREAM_PREFIX.length), value);
    else if (!PROXY_HEADERS.some((pattern) => pattern.test(name))) restored.append(name, value);
  });
  return restored;
}
