// The detection of a dead network, on which a request neither fails nor makes progress.

/** How long a response may be silent. Multiplexed reads and chat backends send a comment every 5 seconds. */
export const SILENCE_TIMEOUT_MS = 13_000;
/** How long a read may wait for its response. The server holds it for up to 15 seconds during an election. */
const RESPONSE_TIMEOUT_MS = 20_000;

/**
 * Send a read that is not live. It fails with a `TypeError`, as after any network error, if the server is silent.
 * @param {(init: RequestInit) => Promise<Response>} send
 * @param {RequestInit} init
 */
export async function sendWithTimeouts(send, init) {
  const request = new AbortController();
  const signal = init.signal ? AbortSignal.any([init.signal, request.signal]) : request.signal;
  const timer = setTimeout(() => request.abort(silenceError(RESPONSE_TIMEOUT_MS)), RESPONSE_TIMEOUT_MS);
  const response = await send({ ...init, signal }).finally(() => clearTimeout(timer));
  return withSilenceTimeout(response);
}

/**
 * Return a successful response with a body that fails with a `TypeError` if the server is silent.
 * @param {Response} response
 */
export function withSilenceTimeout(response) {
  if (response.status !== 200 || !response.body) return response;
  const reader = response.body.getReader();
  /** @type {UnderlyingDefaultSource<Uint8Array>} */
  const source = {
    async pull(controller) {
      const timer = setTimeout(() => {
        controller.error(silenceError(SILENCE_TIMEOUT_MS));
        reader.cancel().catch(() => {});
      }, SILENCE_TIMEOUT_MS);
      const chunk = await reader.read().finally(() => clearTimeout(timer));
      if (chunk.done) controller.close();
      else controller.enqueue(chunk.value);
    },
    cancel: (reason) => reader.cancel(reason),
  };
  const limited = new Response(new ReadableStream(source, { highWaterMark: 0 }), response);
  return Object.defineProperties(limited, { url: { value: response.url }, redirected: { value: response.redirected } });
}

/** @param {number} durationMs */
function silenceError(durationMs) {
  return new TypeError(`network error: the server was silent for ${durationMs} ms`);
}
