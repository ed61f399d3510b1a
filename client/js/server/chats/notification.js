// A notification for one waiter.

/** A flag that a waiter consumes. It stays set if it arrives while the waiter is busy. */
export class Notification {
  #isSet = false;
  /** @type {unknown} */
  #error;
  #wake = () => {};

  /** @param {unknown} [error] Makes the waiter throw. */
  notify(error) {
    this.#isSet = true;
    this.#error ??= error;
    this.#wake();
  }

  /**
   * Wait until the flag is set, and clear it.
   * @param {AbortSignal} signal
   */
  async wait(signal) {
    if (!this.#isSet && !signal.aborted) {
      const { promise, resolve } = Promise.withResolvers();
      this.#wake = () => resolve(undefined);
      signal.addEventListener("abort", this.#wake);
      await promise;
      signal.removeEventListener("abort", this.#wake);
    }
    signal.throwIfAborted();
    if (this.#error) throw this.#error;
    this.#isSet = false;
  }
}
