// The detection of a dead network, on which a request neither fails nor makes progress.

import { combineSignals } from "./abort.js";
import { isPageCached, waitForRestore, watchPageCache } from "./page-cache.js";
import { StreamingResponse } from "./response.js";

/** How long a response may be silent. Multiplexed reads and chat backends send a comment every 5 seconds. */
export const SILENCE_TIMEOUT_MS = 13_000;
/** A request gets extra time to upload its body at this rate. */
const MIN_UPLOAD_BYTES_PER_MS = 32;
/** The number of HTTP/1.1 connections that a browser keeps to one host. */
const BROWSER_POOL_SIZE = 6;
const PROBE_TIMEOUT_MS = 1000;

/**
 * Send a request. It fails with a `TypeError`, as after any network error, if the server is silent.
 * @param {(init: RequestInit) => Promise<Response>} send
 * @param {RequestInit} init
 * @param {object} options
 * @param {number} options.responseMs How long to wait for the response, in addition to the time for the upload.
 * @param {number} [options.silenceMs] How long to wait for each part of the response's body.
 * @param {() => void} options.onTimeout
 * @param {boolean} [options.failsOnPageHide] Whether a read, or the body of any response, also fails when the page
 *   enters the back/forward cache. A write continues until its response, because the caller must learn its outcome.
 */
export async function sendWithTimeouts(send, init, { responseMs, silenceMs, onTimeout, failsOnPageHide = false }) {
  const isInterruptible = failsOnPageHide && (init.method ?? "GET") === "GET";
  // A retry can start between `pagehide` and the freeze of the page, and would hold a connection again.
  if (isInterruptible && isPageCached()) await waitForRestore();

  const request = new AbortController();
  const { signal, release } = combineSignals(init.signal, request.signal);
  const bodyBytes = typeof init.body === "string" || init.body instanceof Uint8Array ? init.body.length : 0;
  const timeoutMs = responseMs + Math.round(bodyBytes / MIN_UPLOAD_BYTES_PER_MS);
  /** @type {TypeError | undefined} */
  let failure;
  /** @param {TypeError} error */
  function fail(error) {
    failure = error;
    request.abort(error);
  }
  const timer = setTimeout(() => {
    fail(silenceError(timeoutMs));
    onTimeout();
  }, timeoutMs);
  const unwatch = isInterruptible ? watchPageCache(() => fail(pageHideError())) : undefined;
  try {
    const response = await send({ ...init, signal });
    // Some browsers give the response to HEAD an empty body, which the caller never reads.
    if (response.status !== 200 || !response.body || init.method?.toUpperCase() === "HEAD") {
      release();
      return response;
    }
    const reader = response.body.getReader();
    reader.closed.then(release, release);
    return new StreamingResponse(withSilenceTimeout(reader, silenceMs, onTimeout, failsOnPageHide), response);
  } catch (error) {
    release();
    // `expo/fetch` rejects with its own error instead of the signal's reason.
    throw failure ?? error;
  } finally {
    clearTimeout(timer);
    unwatch?.();
  }
}

/**
 * Return a response body that fails with a `TypeError` if the server is silent.
 * @param {ReadableStreamDefaultReader<Uint8Array<ArrayBuffer>>} reader
 */
function withSilenceTimeout(reader, silenceMs = SILENCE_TIMEOUT_MS, onTimeout = () => {}, failsOnPageHide = false) {
  /** @type {UnderlyingDefaultSource<Uint8Array<ArrayBuffer>>} */
  const source = {
    start(controller) {
      if (!failsOnPageHide) return;
      function failIfCached() {
        if (!isPageCached()) return;
        controller.error(pageHideError());
        reader.cancel().catch(() => {});
      }
      const unwatch = watchPageCache(failIfCached);
      reader.closed.then(unwatch, unwatch);
      // The response to a write can arrive after `pagehide`.
      failIfCached();
    },
    async pull(controller) {
      const timer = setTimeout(() => {
        controller.error(silenceError(silenceMs));
        reader.cancel().catch(() => {});
        onTimeout();
      }, silenceMs);
      const chunk = await reader.read().finally(() => clearTimeout(timer));
      if (chunk.done) controller.close();
      else controller.enqueue(chunk.value);
    },
    cancel: (reason) => reader.cancel(reason),
  };
  return new ReadableStream(source, { highWaterMark: 0 });
}

/**
 * Make a browser close its idle connections to a server, if they are dead.
 *
 * After one connection has died, the idle ones are probably dead too, and each would cost a retry another timeout.
 * A browser closes the connection of an aborted request, so this function sends a short-lived request on each.
 * Node.js closes its idle connections after a few seconds.
 * @param {typeof fetch} send
 * @param {string} url Any URL of the server.
 * @param {RequestCredentials} [credentials] Requests with and without credentials use separate connections.
 */
export function closeDeadConnections(send, url, credentials) {
  if (!globalThis.location) return;
  const signal = AbortSignal.timeout(PROBE_TIMEOUT_MS);
  for (let count = 0; count < BROWSER_POOL_SIZE; count++) sendProbe(send, url, credentials, signal);
}

/**
 * Send a small request to a server, and wait until it has succeeded or failed.
 * @param {typeof fetch} send
 * @param {string} url Any URL of the server.
 * @param {RequestCredentials | undefined} credentials
 * @param {AbortSignal} signal
 */
export async function sendProbe(send, url, credentials, signal) {
  // Nodes serve this file without a token. Any other server's 404 is as good.
  const probeUrl = new URL("/durable-streams.js", new URL(url, globalThis.location?.href)).href;
  await send(probeUrl, { method: "HEAD", cache: "no-store", credentials, signal }).catch(() => {});
}

function pageHideError() {
  return new TypeError("network error: the page has entered the back/forward cache");
}

/** @param {number} durationMs */
function silenceError(durationMs) {
  return new TypeError(`network error: the server was silent for ${durationMs} ms`);
}
