// Tracking of an HTTP response until its page has received it.

/** A body is passed on in pieces of this size, so that a large one stays here until the page takes it. */
const PIECE_BYTES = 64 * 1024;
/** A page that has stopped reading must not keep a body in memory forever. */
const STALL_TIMEOUT_MS = 60_000;

/**
 * Return a copy of an HTTP response, and call `onEnd` once its body has been read or discarded. If the page reads no
 * data for a minute, the body fails.
 * @param {Response} response It must have a body.
 * @param {() => void} onEnd
 */
export function trackDownload(response, onEnd) {
  const reader = /** @type {ReadableStream<Uint8Array>} */ (response.body).getReader();
  /** @type {Uint8Array} */
  let unsent = new Uint8Array();
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  let stallTimer;
  let hasEnded = false;

  function end() {
    clearTimeout(stallTimer);
    unsent = new Uint8Array();
    if (!hasEnded) onEnd();
    hasEnded = true;
    reader.cancel().catch(() => {});
  }

  /** @param {ReadableStreamDefaultController<Uint8Array>} controller */
  async function sendPiece(controller) {
    clearTimeout(stallTimer);
    if (unsent.length === 0) {
      const { done, value } = await reader.read();
      if (done) {
        end();
        return controller.close();
      }
      unsent = value;
    }
    // A view would keep the whole body in memory.
    controller.enqueue(unsent.slice(0, PIECE_BYTES));
    unsent = unsent.subarray(PIECE_BYTES);
    if (Number(controller.desiredSize) > 0) return;
    stallTimer = setTimeout(() => fail(controller, new Error("the page has stopped reading")), STALL_TIMEOUT_MS);
    /** @type {{unref?: () => void}} */ (stallTimer).unref?.();
  }

  /**
   * @param {ReadableStreamDefaultController<Uint8Array>} controller
   * @param {unknown} error
   */
  function fail(controller, error) {
    end();
    controller.error(error);
  }

  /** @type {UnderlyingDefaultSource<Uint8Array>} */
  const source = {
    pull: (controller) => sendPiece(controller).catch((error) => fail(controller, error)),
    cancel: end,
  };
  const body = new ReadableStream(source, { highWaterMark: PIECE_BYTES, size: (piece) => piece.length });
  return new Response(body, { status: response.status, headers: response.headers });
}
