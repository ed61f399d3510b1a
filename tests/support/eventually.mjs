// The polling helper of the JavaScript tests. `npm.workspace` copies this file into every workspace.

// A test may replace the global function later.
const { setTimeout } = globalThis;

/** The timeout only guards against hangs. */
const TIMEOUT_MS = 90_000;
const MIN_DELAY_MS = 5;
const MAX_DELAY_MS = 1000;
const MAX_CONDITION_LENGTH = 200;

/**
 * Repeat `check` until it no longer throws, and return its result. A result of `false` is a success, so use `assert`.
 *
 * The error after the timeout has the source of `check`, and its last failure.
 */
export async function eventually(check) {
  const startedAtMs = performance.now();
  for (;;) {
    // Read the clock first, so that the last attempt starts after the deadline, even if the process has stalled.
    const elapsedMs = performance.now() - startedAtMs;
    try {
      return await check();
    } catch (cause) {
      if (elapsedMs >= TIMEOUT_MS) {
        const condition = String(check).replace(/\s+/g, " ").slice(0, MAX_CONDITION_LENGTH);
        throw new Error(`timed out after ${TIMEOUT_MS} ms waiting for ${condition}\n${cause.message}`, { cause });
      }
    }
    // Back off, because some checks send requests.
    const delayMs = Math.min(MIN_DELAY_MS + elapsedMs / 20, MAX_DELAY_MS);
    await new Promise((resolve) => setTimeout(resolve, delayMs));
  }
}
