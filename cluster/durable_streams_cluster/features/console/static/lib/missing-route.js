// Generated from client/js by `make js`; do not edit. SPDX-License-Identifier: Apache-2.0
// The detection of the 404 that a reverse proxy sends while it has no route. See docs/reference/errors.md#a-proxys-404.
//
// 1. A 404 is bare if it has neither a JSON content type nor `Cache-Control: no-store`. This project sends no such 404.
// 2. Once this project's server or chat backend has responded to a client, a bare 404 counts as a 502.
// 3. After a request has got only bare 404s for 60 seconds, the 404 is reported, because it may be deliberate.
//
// The web console has a generated copy of this module, which must therefore import nothing.

const MAX_OUTAGE_MS = 60_000;
/** How long a reported 404 stays in effect. A reader that alternates between two requests would otherwise never end. */
const REPORT_LIFETIME_MS = 300_000;
/** Beyond this number of requests, the detector forgets the one whose last bare 404 is the oldest. */
const MAX_OUTAGES = 10_000;

/** The message of the 502 that replaces a bare 404. */
export const MISSING_ROUTE_TEXT = "a proxy has responded with status 404, probably because the server is restarting";

/** @typedef {{status: number, headers: {get: (name: string) => string | null | undefined}}} ResponseHead */
/** @typedef {{firstAtMs: number, lastAtMs: number}} Outage The times of a request's consecutive bare 404s. */

/** The state of the rule for one client. */
export class MissingRouteDetector {
  #isServerKnown = false;
  /** @type {Map<string, Outage>} By method and path. */
  #outages = new Map();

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
}

/**
 * Return whether a request to a stream could store its data again if it were repeated.
 *
 * Its bare 404 must not cause a retry. nginx also sends one if it has lost the server's response and has no error page.
 * @param {string} method
 * @param {Headers} headers
 */
export function isPlainAppend(method, headers) {
  if (method.toUpperCase() !== "POST") return false;
  const isDeduplicated = headers.has("producer-id") || headers.has("stream-seq");
  const isConditional = headers.has("stream-expected-offset") || (headers.get("if-match") ?? "*") !== "*";
  const isLast = headers.get("stream-closed")?.toLowerCase() === "true";
  return !isDeduplicated && !isConditional && !isLast;
}

/**
 * Return whether a request has not been repeated for so long that its next bare 404 belongs to a new outage.
 * @param {Outage} outage
 * @param {number} nowMs
 */
function hasExpired({ firstAtMs, lastAtMs }, nowMs) {
  const wasReported = lastAtMs - firstAtMs >= MAX_OUTAGE_MS;
  return nowMs - lastAtMs >= (wasReported ? REPORT_LIFETIME_MS : MAX_OUTAGE_MS);
}

/** @param {ResponseHead} response */
function isBareNotFound({ status, headers }) {
  if (status !== 404) return false;
  const isJson = /^application\/([^;]+\+)?json\s*(;|$)/i.test(headers.get("content-type") ?? "");
  const isNoStore = /\bno-store\b/i.test(headers.get("cache-control") ?? "");
  return !isJson && !isNoStore;
}
