// The calls of the application's handler. JavaScript cannot cancel one, so the worker aborts a signal, and waits.

/** After a timeout, the worker waits for the handler for another timeout, but at least this long. */
const MIN_LATE_WAIT_MS = 60_000;
/** After an interruption, the worker waits for the handler until its timeout, but at least this long. */
const MIN_STOP_WAIT_MS = 2000;

/** @typedef {{type: "succeeded" | "interrupted" | "failed", error?: unknown}} Outcome */

/** @param {any} value A handler, or its result. */
export function refuseGenerator(value) {
  if (/^(Async)?Generator(Function)?$/.test(value?.[Symbol.toStringTag])) {
    throw new TypeError("the handler must not be a generator, because nothing would run its body");
  }
}

/**
 * Call a handler, and wait until it ends or the worker gives up on it. Many libraries end without an error at an abort,
 * so a return after an abort is a success only if the handler has never read `work.signal`.
 * @param {import("./options.js").Handler} handler
 * @param {Omit<import("./attempts.js").WorkItem, "signal">} fields
 * @param {number} timeoutMs
 * @param {AbortSignal} interruption
 * @returns {Promise<Outcome>}
 * @throws {TypeError} The handler has returned a generator.
 */
export async function callHandler(handler, fields, timeoutMs, interruption) {
  const controller = new AbortController();
  const deadlineMs = performance.now() + timeoutMs;
  const abandonment = Promise.withResolvers();
  const timeoutText = `the attempt exceeded timeoutMs (${timeoutMs}); raise it if the handler needs more time`;
  let hasReadSignal = false;
  let hasTimedOut = false;
  let timer = setTimeout(() => {
    hasTimedOut = true;
    timer = setTimeout(abandonment.resolve, Math.max(timeoutMs, MIN_LATE_WAIT_MS));
    controller.abort(new DOMException(timeoutText, "TimeoutError"));
  }, timeoutMs);
  function interrupt() {
    clearTimeout(timer);
    timer = setTimeout(abandonment.resolve, Math.max(deadlineMs - performance.now(), MIN_STOP_WAIT_MS));
    controller.abort(interruption.reason);
  }
  const work = {
    ...fields,
    get signal() {
      hasReadSignal = true;
      return controller.signal;
    },
  };

  interruption.addEventListener("abort", interrupt);
  const call = Promise.try(handler, work).then(
    (value) => ({ hasReturned: true, value }),
    (error) => ({ hasReturned: false, error }),
  );
  const ending = await Promise.race([call, abandonment.promise]);
  interruption.removeEventListener("abort", interrupt);
  clearTimeout(timer);
  refuseGenerator(ending?.value);
  if (ending?.hasReturned && !(hasReadSignal && controller.signal.aborted)) return { type: "succeeded" };
  if (hasTimedOut) {
    const hang = ending ? "" : "; the handler had not ended when its slot was freed";
    return { type: "failed", error: new DOMException(timeoutText + hang, "TimeoutError") };
  }
  return interruption.aborted ? { type: "interrupted" } : { type: "failed", error: ending.error };
}
