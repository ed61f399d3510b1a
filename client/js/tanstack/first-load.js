// The first load of a page's history, for which its requests wait.

/** @import { Backend } from "./backend.js" */

/** The number of failed loads after which the waiting requests fail. The load itself is retried without a limit. */
const MAX_FAILURES = 5;

export class FirstLoad {
  /** @type {((error: unknown) => void)[]} */
  #waiters = [];
  #failureCount = 0;
  #isLoaded = false;

  /**
   * @param {Backend} backend
   * @param {AbortSignal} signal
   */
  constructor(backend, signal) {
    const load = async () => {
      try {
        const history = await backend.loadHistory(signal);
        this.#isLoaded = true;
        return history;
      } catch (error) {
        this.#failureCount++;
        if (this.#failureCount >= MAX_FAILURES) this.rejectWaiters(error);
        throw error;
      }
    };
    /** It has no result if the page has unsubscribed. */
    this.history = backend.retry(load, signal).catch((error) => {
      if (!signal.aborted) throw error;
      return undefined;
    });
  }

  /**
   * Wait for the load, and return the reason if the wait has ended without it.
   * @returns {Promise<unknown>}
   */
  wait() {
    if (this.#isLoaded) return Promise.resolve(undefined);
    return new Promise((resolve) => {
      this.history.then(() => resolve(undefined), resolve);
      this.#waiters.push(resolve);
    });
  }

  /** @param {unknown} reason */
  rejectWaiters(reason) {
    for (const waiter of this.#waiters.splice(0)) waiter(reason);
  }
}
