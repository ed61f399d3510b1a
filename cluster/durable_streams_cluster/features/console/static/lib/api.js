/** The client of the server's HTTP API. It sends the token only in the Authorization header. */

import { MissingRouteDetector } from "./missing-route.js";
import { encodePath, encodeQuery } from "./router.js";
import { storedValue } from "./storage.js";

const BASE_URL = new URL("../..", import.meta.url);
const TRANSIENT_STATUSES = new Set([0, 408, 429, 502, 503, 504]);
const MIN_BACKOFF_MS = 200;
const MAX_BACKOFF_MS = 3000;

const missingRoutes = new MissingRouteDetector();
missingRoutes.confirmServer(); // The server has sent this page.

/** The prefix of internal streams, which a grant for all streams does not cover. */
export const RESERVED_PREFIX = "__ds/";

/** The bearer token, or null. It belongs to this tab and is discarded when the tab closes. */
export const token = storedValue("sessionStorage", "token");

/** Dispatches `unauthorized`, with the {@link ApiError} as its `detail`, for each 401 response. */
export const apiEvents = new EventTarget();

/** A failed request. `status` is 0 if there was no response, and `field` names the offending parameter, if any. */
export class ApiError extends Error {
  /** @param {{status: number, code?: string, message: string, field?: ?string, headers?: Headers}} fields */
  constructor({ status, code, message, field = null, headers = new Headers() }) {
    super(message);
    this.name = "ApiError";
    this.status = status;
    this.code = code;
    this.field = field;
    this.headers = headers;
  }

  /** Whether a read may succeed if it is repeated. A write may already have been applied. */
  get isTransient() {
    return TRANSIENT_STATUSES.has(this.status);
  }
}

/**
 * Return the absolute URL of a route, such as `v1/whoami`, under the server's mount point.
 *
 * @throws {ApiError} The route has a dot segment. The browser would resolve it, and send the request to another route.
 */
export function apiUrl(route, query = {}) {
  if (route.split("/").some((segment) => segment === "." || segment === "..")) {
    throw invalidPath('A path must not have a "." or ".." segment.');
  }
  return `${BASE_URL}${route}${encodeQuery(query)}`;
}

/**
 * Return the route of a stream.
 *
 * @throws {ApiError} The path is reserved. Its route belongs to the subscription API.
 */
export function streamPath(path) {
  if (path.startsWith(RESERVED_PREFIX)) throw invalidPath(`Paths under "${RESERVED_PREFIX}" are reserved.`);
  return `v1/stream/${encodePath(path)}`;
}

function invalidPath(message) {
  return new ApiError({ status: 400, code: "bad_request", message });
}

/**
 * Send one request. It is never retried.
 *
 * @param {string} route
 * @param {{method?: string, query?: object, headers?: HeadersInit, body?: BodyInit, json?: any,
 *   signal?: AbortSignal}} options
 * @returns {Promise<Response>} A response with a 2xx status.
 * @throws {ApiError}
 */
export async function request(route, { method = "GET", query, headers, body, json, signal } = {}) {
  /** @satisfies {RequestInit} */
  const init = { method, headers: new Headers(headers), body, signal, cache: "no-store" };
  if (token.get()) init.headers.set("Authorization", `Bearer ${token.get()}`);
  if (json !== undefined) {
    init.headers.set("Content-Type", "application/json");
    init.body = JSON.stringify(json);
  }
  const url = apiUrl(route, query);
  const response = await overNetwork(fetch(url, init), signal);
  if (missingRoutes.detect(method, url, response)) {
    const message = "A proxy responded with status 404, probably because the server is restarting.";
    throw new ApiError({ status: 502, code: "http_error", message });
  }
  if (response.ok) return response;
  const error = await readError(response);
  if (error.status === 401) apiEvents.dispatchEvent(new CustomEvent("unauthorized", { detail: error }));
  throw error;
}

/** Send a request like {@link request}, and return its parsed JSON body. */
export async function getJson(route, options = {}) {
  const response = await request(route, options);
  return JSON.parse(await overNetwork(response.text(), options.signal));
}

/** Await a step of a fetch, such as reading the body, and turn a broken connection into an {@link ApiError}. */
export async function overNetwork(step, signal) {
  try {
    return await step;
  } catch {
    signal?.throwIfAborted();
    throw new ApiError({ status: 0, code: "unreachable", message: "The server is not reachable." });
  }
}

/** Wait before the next attempt: as long as Retry-After says, or else exponentially longer, with jitter. */
export function backOff(error, failures, signal) {
  const requestedMs = Number(error.headers.get("Retry-After")) * 1000;
  const backoffMs = Math.min(MIN_BACKOFF_MS * 2 ** failures, MAX_BACKOFF_MS) * (0.5 + Math.random() / 2);
  return sleep(requestedMs || backoffMs, signal);
}

/**
 * Resolve after a delay, or reject as soon as `signal` aborts.
 * @param {number} delayMs
 * @param {AbortSignal} [signal]
 * @returns {Promise<void>}
 */
export function sleep(delayMs, signal) {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();
    const timer = setTimeout(() => {
      signal?.removeEventListener("abort", abort);
      resolve();
    }, delayMs);
    function abort() {
      clearTimeout(timer);
      reject(signal?.reason);
    }
    signal?.addEventListener("abort", abort, { once: true });
  });
}

async function readError(response) {
  const { status, headers } = response;
  const body = await response.json().catch(() => null); // A HEAD response or a reverse proxy's page has no JSON.
  const { code = "http_error", message = describeStatus(status), field } = body?.error ?? {};
  return new ApiError({ status, code, message, field, headers });
}

function describeStatus(status) {
  const text = `The server responded with status ${status}.`;
  return status === 503 ? `${text} It may be stopping, or the cluster may lack a majority.` : text;
}
