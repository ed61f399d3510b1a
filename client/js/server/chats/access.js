// The end of a member's access to another member's answer, whose HTTP response can stay open for hours.
//
// A user's own answer is never checked, because their session token may expire during it.
import { sleep } from "../../connection/abort.js";

const CHECK_INTERVAL_MS = 5000;
/** The time after which a check counts as a refusal, so that one that hangs does not extend the access. */
const CHECK_TIMEOUT_MS = 10_000;
export const ACCESS_ENDED_TEXT =
  "The connection to another member's answer has ended. Reload the page to see the rest.";

/**
 * Repeat a check until it refuses or fails, or the signal is aborted.
 *
 * Call this during the request. The checks inherit its asynchronous context, which `cookies()` of Next.js needs.
 * @param {() => Promise<boolean>} hasAccess
 * @param {AbortSignal} signal
 * @param {(error: unknown) => void} onError
 */
export async function waitForAccessEnd(hasAccess, signal, onError) {
  try {
    do {
      await sleep(CHECK_INTERVAL_MS, signal);
    } while (await runCheck(hasAccess));
  } catch (error) {
    if (!signal.aborted) onError(error);
  }
}

/** @param {() => Promise<boolean>} hasAccess */
async function runCheck(hasAccess) {
  const timer = new AbortController();
  async function failAfterTimeout() {
    await sleep(CHECK_TIMEOUT_MS, timer.signal);
    throw new Error(`cannot repeat authenticate: it has not returned within ${CHECK_TIMEOUT_MS / 1000} seconds`);
  }
  try {
    return await Promise.race([hasAccess(), failAfterTimeout()]);
  } finally {
    timer.abort();
  }
}
