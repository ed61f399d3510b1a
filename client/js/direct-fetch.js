// A `fetch` function with which the AI SDK's own transport reads answers directly from the cluster.

import { combineSignals, throwIfAborted } from "./connection/abort.js";
import { StreamingResponse } from "./connection/response.js";
import { connect } from "./durable-streams.js";

/** @import { Options, StreamEvent } from "./durable-streams.js" */

const KEEP_ALIVE_INTERVAL_MS = 5000;

/**
 * Create the `fetch` option of `createChat` or `DefaultChatTransport`, for a backend that responds with the URL of an
 * answer's stream. The answer is read with the page's token, and continues after a broken connection.
 * @param {Options} options The options of `connect`. `fetch` and `credentials` also apply to the backend.
 * @returns {typeof fetch}
 */
export function directFetch(options) {
  const connection = connect(options);
  const roots = [options.url].flat();

  return async (input, init = {}) => {
    const credentials = init.credentials ?? options.credentials;
    const response = await (options.fetch ?? fetch)(input, { ...init, credentials });
    // `createChat` also sends its other requests through this function.
    if (new Headers(init.headers).get("accept") === "application/json") return response;
    if (!response.ok || !response.headers.get("content-type")?.startsWith("application/json")) return response;
    const { streamUrl } = await response.json();
    const path = toStreamPath(streamUrl, roots);
    const reading = new AbortController();
    const { signal, release } = combineSignals(init.signal, reading.signal);
    async function* readAnswer() {
      try {
        yield* connection.followStream(path, { signal });
      } finally {
        release();
      }
    }
    const body = toEventStream(readAnswer(), signal, () => reading.abort());
    return new StreamingResponse(body, { headers: { "content-type": "text/event-stream" } });
  };
}

/**
 * @param {string} streamUrl
 * @param {(string | URL)[]} roots
 */
function toStreamPath(streamUrl, roots) {
  // Only the paths are compared, because the backend can know the cluster by another host name.
  const pathOf = (/** @type {string | URL} */ url) => new URL(url, "http://localhost").pathname;
  const path = pathOf(streamUrl);
  const root = roots.map((url) => pathOf(url).replace(/\/?$/, "/")).find((prefix) => path.startsWith(prefix));
  if (!root) throw new Error(`the backend's streamUrl ${streamUrl} is not under ${roots}; correct the option "url"`);
  return decodeURIComponent(path.slice(root.length));
}

/**
 * Encode the messages of a stream as server-sent events.
 * @param {AsyncGenerator<StreamEvent, void, void>} events
 * @param {AbortSignal} signal
 * @param {() => void} cancel
 */
function toEventStream(events, signal, cancel) {
  const encoder = new TextEncoder();
  return new ReadableStream({
    async pull(controller) {
      // The connection recovers from a dead network by itself, so `createChat` must not end this response.
      const timer = setInterval(() => controller.enqueue(encoder.encode(": keep-alive\n\n")), KEEP_ALIVE_INTERVAL_MS);
      const { value: event } = await events.next().finally(() => clearInterval(timer));
      throwIfAborted(signal);
      if (!event) return controller.close();
      const chunks = event.type === "data" ? /** @type {unknown[]} */ (event.data) : [];
      controller.enqueue(encoder.encode(chunks.map((chunk) => `data: ${JSON.stringify(chunk)}\n\n`).join("")));
    },
    cancel,
  });
}
