// Warnings about failures that can recur with every request.

const INTERVAL_MS = 60_000;

/** Return a function that passes at most one message per minute to `console.warn`. */
export function createThrottledWarn() {
  let warnedAtMs = -Infinity;
  return (/** @type {string} */ message) => {
    if (Date.now() - warnedAtMs < INTERVAL_MS) return;
    warnedAtMs = Date.now();
    console.warn(message);
  };
}
