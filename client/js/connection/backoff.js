// The delay between the attempts of a request.

export const MIN_BACKOFF_MS = 100;
export const MAX_BACKOFF_MS = 5000;

/** @param {number} failures The number of consecutive failures. */
export function backoffMs(failures) {
  return Math.min(MIN_BACKOFF_MS * 2 ** failures, MAX_BACKOFF_MS) * (0.5 + Math.random() / 2);
}
