// Helpers for abort signals. React Native and Expo have neither `signal.reason` nor `signal.throwIfAborted`.

/** @param {AbortSignal | null} [signal] */
export function abortReason(signal) {
  return signal?.reason ?? new DOMException("The operation was aborted.", "AbortError");
}

/** @param {AbortSignal | null} [signal] */
export function throwIfAborted(signal) {
  if (signal?.aborted) throw abortReason(signal);
}

/**
 * Return a signal that is aborted as soon as one of the given signals is, like `AbortSignal.any`.
 *
 * Browsers before Safari 17.4, Chrome 116 and Firefox 124 lack that function, and get listeners instead. Call `release`
 * when the signal is no longer needed, or each call leaves a listener on a long-lived signal.
 * @param {(AbortSignal | null | undefined)[]} optionalSignals
 * @returns {{signal: AbortSignal, release: () => void}}
 */
export function combineSignals(...optionalSignals) {
  const signals = optionalSignals.flatMap((signal) => signal ?? []);
  if (signals.length === 1) return { signal: signals[0], release() {} };
  // biome-ignore lint/nursery/noJsRestrictedProperties: The fallback follows.
  if (AbortSignal.any) return { signal: AbortSignal.any(signals), release() {} };

  const combined = new AbortController();
  function release() {
    for (const signal of signals) signal.removeEventListener("abort", forwardAbort);
  }
  function forwardAbort() {
    const aborted = signals.find((signal) => signal.aborted);
    if (!aborted) return;
    release();
    combined.abort(aborted.reason);
  }
  for (const signal of signals) signal.addEventListener("abort", forwardAbort);
  forwardAbort();
  return { signal: combined.signal, release };
}

/**
 * Wait for a time. Throw the signal's reason as soon as the signal is aborted.
 * @param {number} delayMs
 * @param {AbortSignal} [signal]
 * @returns {Promise<void>}
 */
export function sleep(delayMs, signal) {
  return new Promise((resolve, reject) => {
    throwIfAborted(signal);
    const timer = setTimeout(() => {
      signal?.removeEventListener("abort", abort);
      resolve();
    }, delayMs);
    function abort() {
      clearTimeout(timer);
      reject(abortReason(signal));
    }
    signal?.addEventListener("abort", abort, { once: true });
  });
}
