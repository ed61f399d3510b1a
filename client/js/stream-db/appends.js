// Appends of the official client that are stored exactly once, and that do not hang on a dead network.

import { MAX_BACKOFF_MS, MIN_BACKOFF_MS } from "../connection/backoff.js";
import { getTransport } from "../connection/transport.js";

/** @import { Connection } from "../connection/connect.js" */

/**
 * Return options for the official `DurableStream` that make its `append` idempotent.
 *
 * The client sends one append at a time, and repeats it after a failure. A repeated append without producer headers
 * could overwrite a newer change of another user. Each append starts a new epoch, because after an error the page
 * cannot know whether a sequence number was used.
 * @param {Connection} connection
 */
export function createAppendOptions(connection) {
  const transport = getTransport(connection);
  // `randomUUID` is missing on pages without HTTPS.
  const producerId = `page-${crypto.getRandomValues(new BigUint64Array(1))[0].toString(36)}`;
  /** @type {WeakMap<RequestInit, number>} The client passes the same object for each attempt of an append. */
  const epochs = new WeakMap();
  let nextEpoch = 0;
  let isRetrying = false;

  /** @type {typeof fetch} */
  async function send(input, init = {}) {
    const headers = new Headers(init.headers);
    const isPlainAppend = init.method === "POST" && typeof init.body === "string" && !headers.has("producer-id");
    const url = isPlainAppend ? transport.toRelative(String(input)) : undefined;
    if (url === undefined) return connection.fetch(input, init);

    if (!epochs.has(init)) epochs.set(init, nextEpoch++);
    headers.set("producer-id", producerId);
    headers.set("producer-epoch", String(epochs.get(init)));
    headers.set("producer-seq", "0");
    const response = await transport.sendWithFailover(url, { ...init, headers }, { isIdempotent: true });
    // A captive portal also responds with 200.
    if (response.ok && !response.headers.has("producer-epoch")) {
      throw new TypeError(`cannot append to ${input}: the response is not from a stream server`);
    }
    return response;
  }

  /** @type {typeof fetch} Logs the first of a series of failures, which the client retries silently and forever. */
  async function sendAndWarn(input, init) {
    /** @param {unknown} cause */
    function warn(cause) {
      if (!isRetrying) console.warn("an action's request has failed; retrying", String(input), cause);
      isRetrying = true;
    }

    try {
      const response = await send(input, init);
      if (response.status === 429 || response.status >= 500) warn(`status ${response.status}`);
      else isRetrying = false;
      return response;
    } catch (error) {
      if (!init?.signal?.aborted) warn(error);
      throw error;
    }
  }

  const backoffOptions = { initialDelay: MIN_BACKOFF_MS, maxDelay: MAX_BACKOFF_MS, multiplier: 2 };
  return { fetch: sendAndWarn, backoffOptions };
}
