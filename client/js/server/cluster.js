// A backend's connection to the cluster: its URLs, its credentials, and requests with retries and failover.
import { sleep } from "../connection/abort.js";
import { createConnection } from "../connection/connect.js";
import { isPlainAppend, MISSING_ROUTE_TEXT, MissingRouteDetector } from "../connection/missing-route.js";
import { AttemptTimer } from "./attempt-timer.js";
import { ConnectError } from "./connection-pool.js";
import { exchange } from "./exchange.js";
import { encodePath, tenantPrefix } from "./paths.js";
import { BACKEND_SUBJECT, mintBackendToken } from "./tokens.js";
import { withUserAgent } from "./user-agent.js";
import { createThrottledWarn } from "./warnings.js";

const REQUEST_TIMEOUT_MS = 30_000;
const ATTEMPT_TIMEOUT_MS = 10_000;
/** The server may wait 11.5 seconds for the clocks of the issuers before it stores a logout. */
const LOGOUT_ATTEMPT_TIMEOUT_MS = 20_000;
/** The statuses after which another node may succeed. 0 means that there was no response. */
const FAILOVER_STATUSES = [0, 502, 503, 504];
/** The server's codes for a 5xx status after which nothing was stored. A proxy's 5xx status proves nothing. */
const NOT_STORED_CODES = ["unavailable", "storage_full", "upgrade_incomplete"];
const DEPLOYMENT = "stream-deployment";
const MIN_BACKOFF_MS = 50;
const MAX_BACKOFF_MS = 1000;
/** The backend replaces its own token at this age, which is half of the token's lifetime. */
const TOKEN_RENEWAL_MS = 1_800_000;

/**
 * @typedef {object} ClusterOptions
 * @property {string | URL | (string | URL)[]} url The stream root, such as `https://streams.example.com/v1/stream/`,
 *   or those of several nodes or gateways. Requests move to the next one when the current one is unavailable.
 * @property {string} [signingKey] The first entry of `signing.keys` in the cluster's auth file. Unless `token` is
 *   given, the backend mints and renews its own token, with the scopes `all:*` and `revoke`.
 * @property {string | (() => string | Promise<string>)} [token] The backend's token, or a function that is called
 *   before each request and returns a current one.
 * @property {typeof fetch} [fetch] Sends the requests. By default, Node.js uses `node:http` or `node:https`, except for
 *   live reads, and other runtimes use the global `fetch`. Redirects are not followed.
 */

/**
 * @typedef {object} RequestOptions
 * @property {Record<string, string>} [query]
 * @property {Record<string, string>} [headers] An `Authorization` header replaces the backend's token.
 * @property {string | Uint8Array<ArrayBuffer>} [body] Its content type is JSON, unless `headers` has another one.
 * @property {AbortSignal} [signal] Ends the request and its retries, which then throw the signal's reason.
 * @property {number} [timeoutMs] How long to retry. The default is 30 seconds. With 0, there is only one attempt.
 * @property {number} [attemptTimeoutMs] How long to wait for one complete response. The default is 10 seconds. One
 *   turn of a busy event loop counts for at most a third of it.
 */

/** A request that the cluster has rejected or has not answered. */
export class ClusterError extends Error {
  /**
   * @param {string} message
   * @param {{status: number, code: string, headers?: Headers, details?: Record<string, any>, cause?: unknown}} fields
   */
  constructor(message, { status, code, headers = new Headers(), details = {}, cause }) {
    super(message, cause === undefined ? undefined : { cause });
    this.name = "ClusterError";
    /** The HTTP status, or 0 if there was no response. */
    this.status = status;
    /**
     * The server's error code. It is `unreachable` without a response, `http_error` for a proxy's response, and
     * `outcome_unknown` for a write that may have been stored and is not safe to repeat.
     */
    this.code = code;
    /** The headers of the response. */
    this.headers = headers;
    /** The `error` object in the body of the response. */
    this.details = details;
  }

  /** Whether the same request may succeed later. It may also have taken effect already. */
  get isTemporary() {
    return [0, 408, 429].includes(this.status) || this.status >= 500;
  }
}

/** The failure of an append or a change of a lifetime that may have been stored, and that is not safe to repeat. */
class OutcomeUnknownError extends ClusterError {
  /**
   * @param {ClusterError} cause
   * @param {string} method
   */
  constructor(cause, method) {
    const { status, headers, details } = cause;
    const advice =
      method.toUpperCase() === "PATCH"
        ? "the lifetime may or may not have been changed"
        : "the append may or may not have been stored; send producer headers to make retries safe";
    super(`${cause.message}; ${advice}`, { status, code: "outcome_unknown", headers, details, cause });
  }

  get isTemporary() {
    return false;
  }
}

/** A backend's connection to a cluster. It holds no resources, so it needs no closing. */
export class Cluster {
  #options;
  #roots;
  /** The stream root that new requests try first. */
  #root;
  /** @type {{value: Promise<string>, renewAtMs: number} | undefined} */
  #ownToken;
  #warn = createThrottledWarn();
  #missingRoutes = new MissingRouteDetector();

  /**
   * @param {ClusterOptions} options
   * @throws {TypeError} There is no URL, or one is not an absolute HTTP URL.
   */
  constructor(options) {
    this.#options = options;
    this.#roots = [...new Set([options.url].flat().map(parseRoot))];
    if (this.#roots.length === 0) throw new TypeError('the option "url" must have at least one stream root');
    this.#root = this.#roots[0];
  }

  /**
   * Return the URL of a stream, on the node that is currently in use.
   * @param {string} path The stream's path, without percent-encoding. The empty path selects the stream root.
   * @throws {TypeError} The path is invalid.
   */
  urlOf(path) {
    return path === "" ? this.#root : this.#root + encodePath(path);
  }

  /**
   * The backend's credentials, for the `headers` option of the official packages.
   * @returns {Record<string, () => Promise<string>>}
   */
  get headers() {
    if (!this.#options.token && !this.#options.signingKey) return {};
    return { Authorization: async () => `Bearer ${await this.#getToken()}` };
  }

  /**
   * Send a request, and repeat it after a broken connection and after the statuses 408, 429 and 5xx. A proxy's 404
   * counts as a 502.
   *
   * An append is never stored twice. Unless it has producer headers, has a condition or closes the stream, it is
   * repeated only if nothing was stored, as after a refused connection or the server's own 503. After a lost response or
   * a proxy's error, it throws with the code `outcome_unknown`. So does a change of a lifetime.
   * @param {string} method
   * @param {string | URL} target A path under the stream root, without percent-encoding, or a `URL` object.
   * @param {RequestOptions} [options]
   * @returns {Promise<Response>} A successful response, whose body has arrived completely.
   * @throws {ClusterError} The cluster has rejected the request, or the timeout has expired.
   */
  async request(method, target, options = {}) {
    const { status, headers, body } = await this.send(method, target, options);
    return new Response(body.length > 0 ? body : null, { status, headers });
  }

  /**
   * Send a request like `request`, but without the cost of creating a `Response`.
   * @internal
   * @param {string} method
   * @param {string | URL} target
   * @param {RequestOptions} [options]
   */
  async send(method, target, options = {}) {
    const { query = {}, signal, timeoutMs = REQUEST_TIMEOUT_MS } = options;
    const url = new URL(target instanceof URL ? target : this.urlOf(target));
    for (const [name, value] of Object.entries(query)) url.searchParams.set(name, value);
    const deadlineMs = Date.now() + timeoutMs;
    const warnAtMs = Date.now() + REQUEST_TIMEOUT_MS;
    let root = this.#root;
    for (let backoffMs = MIN_BACKOFF_MS; ; backoffMs = Math.min(2 * backoffMs, MAX_BACKOFF_MS)) {
      try {
        return await this.#attempt(method, this.#moveTo(root, url), options);
      } catch (error) {
        if (!(error instanceof ClusterError)) throw error;
        if (error.status === 401) this.#ownToken = undefined;
        if (FAILOVER_STATUSES.includes(error.status)) {
          root = this.#roots[(this.#roots.indexOf(root) + 1) % this.#roots.length];
          // A long poll also times out on a healthy node, so it does not redirect other requests.
          if (!query.live) this.#root = root;
        }
        const retryAfterMs = 1000 * Number(error.headers.get("retry-after")) || 0;
        const delayMs = Math.max(retryAfterMs, backoffMs * (0.5 + Math.random() / 2));
        const isWorthRetrying = error.isTemporary && error.code !== "upgrade_incomplete"; // That lasts an hour.
        if (!isWorthRetrying || Date.now() + delayMs > deadlineMs) throw error;
        // The caller of a request that outlasts the default timeout may never get an error.
        if (Date.now() > warnAtMs) this.#warn(`a request to the cluster keeps failing (retrying): ${error.message}`);
        await sleep(delayMs, signal);
      }
    }
  }

  /**
   * Revoke every token that was issued to a user before this call. Within five seconds, the user's live reads end.
   * @param {string} subject The `subject` of the user's tokens.
   * @throws {ClusterError} The tokens may still be valid. The backend's token needs the `revoke` scope.
   * @throws {TypeError} The subject is the backend's own.
   */
  async logout(subject) {
    if (subject === BACKEND_SUBJECT) throw new TypeError(`cannot log out "${subject}": the backend uses this name`);
    // The clock counts whole milliseconds, and a token from the current one must be revoked too.
    const body = JSON.stringify({ subject, issued_before: (Date.now() + 1) / 1000 });
    await this.request("POST", "__ds/revoke-tokens", { body, attemptTimeoutMs: LOGOUT_ATTEMPT_TIMEOUT_MS });
  }

  /**
   * Delete all streams and Yjs documents of a tenant, which ends their live reads and the answers in flight.
   * @param {string} tenant The name that was passed to `tenantPrefix`.
   * @throws {ClusterError} Some streams may remain. Repeat the call.
   */
  async deleteTenant(tenant) {
    const prefix = tenantPrefix(tenant);
    /** @type {{next?: string}} */
    let page = {};
    do {
      const query = { prefix, ...(page.next && { after: page.next }) };
      const response = await this.request("DELETE", "__ds/prefix", { query });
      page = await response.json();
    } while (page.next);
  }

  /**
   * Create a connection for live reads, with the backend's credentials.
   * @internal
   * @param {{headers?: Record<string, string>, onRetry?: (error: Error) => void}} [options]
   */
  connect({ headers: extraHeaders = {}, onRetry } = {}) {
    const token = this.headers.Authorization && (async () => String(await this.#getToken()));
    const send = this.#options.fetch ?? fetch;
    /** @type {typeof fetch} */
    function sendWithHeaders(url, init) {
      const headers = withUserAgent(init?.headers);
      for (const [name, value] of Object.entries(extraHeaders)) headers.set(name, value);
      return send(url, { ...init, headers });
    }
    const url = [...new Set([this.#root, ...this.#roots])];
    return createConnection({ url, fetch: sendWithHeaders, token, onRetry }, this.#missingRoutes);
  }

  /**
   * Record that the server has responded to a request that was not sent through this object.
   * @internal
   */
  confirmServer() {
    this.#missingRoutes.confirmServer();
  }

  /**
   * Return the equivalent of a URL on the node with this stream root. A URL of another server stays as it is.
   * @param {string} root
   * @param {URL} url
   */
  #moveTo(root, url) {
    if (url.href.startsWith(root)) return url;
    // The admin API is a sibling of the stream root.
    for (const directory of ["./", "../"]) {
      const bases = this.#roots.map((other) => new URL(directory, other).href);
      const base = bases.find((prefix) => url.href.startsWith(prefix));
      if (base) return new URL(new URL(directory, root).href + url.href.slice(base.length));
    }
    return url;
  }

  async #getToken() {
    const { token, signingKey } = this.#options;
    if (token || !signingKey) return typeof token === "function" ? token() : token;
    if (!this.#ownToken || Date.now() >= this.#ownToken.renewAtMs) {
      this.#ownToken = { value: mintBackendToken(signingKey), renewAtMs: Date.now() + TOKEN_RENEWAL_MS };
    }
    return this.#ownToken.value;
  }

  /**
   * @param {string} method
   * @param {URL} url
   * @param {RequestOptions} options
   */
  async #attempt(method, url, { headers: givenHeaders, body, signal, attemptTimeoutMs = ATTEMPT_TIMEOUT_MS }) {
    const headers = withUserAgent(givenHeaders);
    if (body !== undefined && !headers.has("content-type")) headers.set("content-type", "application/json");
    const token = headers.has("authorization") ? undefined : await this.#getToken();
    if (token) headers.set("authorization", `Bearer ${token}`);
    // Only this project's server answers with the same header.
    if (!this.#missingRoutes.isServerKnown && !headers.has(DEPLOYMENT)) headers.set(DEPLOYMENT, "unknown");

    // `AbortSignal.any` would leak memory in a long-lived signal on some versions of Node.js.
    signal?.throwIfAborted();
    const controller = new AbortController();
    const abort = () => controller.abort(new Error(`no response within ${attemptTimeoutMs} ms`));
    const timer = new AttemptTimer(attemptTimeoutMs, abort);
    signal?.addEventListener("abort", abort);
    const operation = `${method} ${url.origin}${url.pathname}`;
    const isRepeatable = this.#isRepeatable(method, url, headers);
    let reply;
    try {
      const init = { method, headers, body, signal: controller.signal, onConnect: () => timer.recordConnection() };
      reply = await exchange(url, init, this.#options.fetch);
    } catch (/** @type {any} */ failure) {
      signal?.throwIfAborted();
      const isUnsent = failure instanceof ConnectError;
      const cause = isUnsent ? failure.cause : failure;
      const message = `${operation} failed: ${describe(cause)}`;
      const error = new ClusterError(message, { status: 0, code: "unreachable", cause });
      throw isRepeatable || isUnsent ? error : new OutcomeUnknownError(error, method);
    } finally {
      timer.stop();
      signal?.removeEventListener("abort", abort);
    }
    const isRouteMissing = this.#detectMissingRoute(method, url, reply);
    if (isRouteMissing && isRepeatable) {
      throw new ClusterError(`${operation} failed: ${MISSING_ROUTE_TEXT}`, { status: 502, code: "http_error" });
    }
    const { status } = reply;
    if (status >= 200 && status < 300) return reply;
    const details = parseErrorDetails(reply.body);
    const message = `${operation} failed with status ${status}${details?.message ? `: ${details.message}` : ""}`;
    const code = details?.code ?? "http_error";
    const error = new ClusterError(message, { status, code, headers: new Headers(reply.headers), details });
    const mayBeStored = isRouteMissing || (status >= 500 && !NOT_STORED_CODES.includes(code));
    throw mayBeStored && !isRepeatable ? new OutcomeUnknownError(error, method) : error;
  }

  /**
   * @param {string} method
   * @param {URL} url
   * @param {import("./exchange.js").Reply} reply
   */
  #detectMissingRoute(method, url, { status, headers }) {
    if (headers[DEPLOYMENT]) this.#missingRoutes.confirmServer();
    return this.#missingRoutes.detect(method, url, { status, headers: { get: (name) => headers[name] } });
  }

  /**
   * @param {string} method
   * @param {URL} url
   * @param {Headers} headers
   */
  #isRepeatable(method, url, headers) {
    // A delayed attempt could undo a later change.
    if (method.toUpperCase() === "PATCH" && (headers.has("stream-ttl") || headers.has("stream-expires-at")))
      return false;
    if (!isPlainAppend(method, headers)) return true;
    // A POST to a reserved path, such as a worker's claim, is not an append.
    return this.#roots.some((root) => url.href.startsWith(`${root}__ds/`));
  }
}

/**
 * Return the `error` object in a response's body. The response of a proxy has none.
 * @param {Uint8Array} body
 */
function parseErrorDetails(body) {
  try {
    return JSON.parse(new TextDecoder().decode(body)).error;
  } catch {
    return undefined;
  }
}

/** @param {string | URL} url */
function parseRoot(url) {
  if (!/^https?:\/\/[^?#]+$/.test(String(url))) {
    throw new TypeError(`invalid url "${url}": expected a stream root, such as https://HOST/v1/stream/`);
  }
  const root = new URL(url);
  if (root.pathname === "/") root.pathname = "/v1/stream/";
  if (!root.pathname.endsWith("/")) root.pathname += "/";
  return root.href;
}

/**
 * Create a JSON stream unless it exists. An existing stream may have other settings, such as a TTL.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {RequestOptions} [options]
 */
export async function createJsonStream(cluster, path, options) {
  try {
    const headers = { ...options?.headers, "Content-Type": "application/json" };
    await cluster.request("PUT", path, { ...options, headers });
  } catch (error) {
    if (!(error instanceof ClusterError && error.code === "config_mismatch")) throw error;
  }
}

/**
 * Send a HEAD request for a stream, and return the headers of the response.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {RequestOptions} [options]
 * @throws {ClusterError} The request has failed. If the stream is missing, the code is `not_found` or `deleted`.
 */
export async function headStream(cluster, path, options) {
  try {
    return (await cluster.send("HEAD", path, options)).headers;
  } catch (error) {
    if (!(error instanceof ClusterError && [404, 410].includes(error.status))) throw error;
  }
  // The response has no error code, and may come from a proxy. If the stream is missing, a read fails with a code.
  await cluster.send("GET", path, { ...options, query: { offset: "now" } });
  return (await cluster.send("HEAD", path, options)).headers;
}

/**
 * Return the headers that bind an append or a lease request to the current stream at a path. Without them, a stream
 * that was deleted and created again would accept a producer's first batch.
 * @param {Cluster} cluster
 * @param {string} path
 * @returns {Promise<Record<string, string>>}
 * @throws {ClusterError} The stream is missing, the request has failed, or its response has no stream ID.
 */
export async function readIdentityHeaders(cluster, path) {
  const head = await headStream(cluster, path);
  if (!head["stream-id"]) throw missingHeaderError(path, "Stream-Id");
  return { "Stream-Expected-Id": head["stream-id"] };
}

/**
 * Return the error for a response to HEAD from which a writer cannot identify its stream.
 * @param {string} path
 * @param {string} header
 */
export function missingHeaderError(path, header) {
  const reason = `the response to HEAD lacks the ${header} header`;
  const fix = "a proxy must forward the header, and must not turn HEAD into GET";
  return new ClusterError(`cannot write to "${path}": ${reason}; ${fix}`, { status: 200, code: "http_error" });
}

/**
 * Describe a failure of `fetch`, which keeps the reason in `cause`.
 * @param {any} error
 */
function describe(error) {
  return error?.cause?.message || error?.cause?.code || error?.message || error?.code;
}
