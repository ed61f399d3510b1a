// Replacements for `signal.reason` and `signal.throwIfAborted`, which React Native and Expo do not have.

/** @param {AbortSignal | null} [signal] */
export function abortReason(signal) {
  return signal?.reason ?? new DOMException("The operation was aborted.", "AbortError");
}

/** @param {AbortSignal | null} [signal] */
export function throwIfAborted(signal) {
  if (signal?.aborted) throw abortReason(signal);
}
