// The detection of a dead network, on which a request neither fails nor makes progress.

/** How long a response may be silent. On a multiplexed read, the server sends a comment every 5 seconds. */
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

  /**
   * @template T
   * @param {Promise<T>} step
   * @param {number} timeoutMs
   */
  function limit(step, timeoutMs) {
    const timer = setTimeout(
      () => request.abort(new TypeError(`the server was silent for ${timeoutMs} ms`)),
      timeoutMs,
    );
    return step.finally(() => clearTimeout(timer));
  }

  const response = await limit(send({ ...init, signal }), RESPONSE_TIMEOUT_MS);
  if (response.status !== 200 || !response.body) return response;
  const reader = response.body.getReader();
  /** @type {UnderlyingDefaultSource<Uint8Array>} */
  const source = {
    async pull(controller) {
      const chunk = await limit(reader.read(), SILENCE_TIMEOUT_MS);
      if (chunk.done) controller.close();
      else controller.enqueue(chunk.value);
    },
    cancel: (reason) => reader.cancel(reason),
  };
  const limited = new Response(new ReadableStream(source, { highWaterMark: 0 }), response);
  return Object.defineProperties(limited, { url: { value: response.url }, redirected: { value: response.redirected } });
}
