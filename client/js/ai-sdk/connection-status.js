// The state of a chat's connection, and the callers of `connect` that observe it.

/** @import { ConnectionState } from "../ai-sdk.js" */

export class ConnectionStatus {
  /** @type {ConnectionState} */
  #state = "loading";
  /** @type {Set<{onChange?: (state: ConnectionState) => void}>} */
  #observers = new Set();
  /** Whether the last observer has left. A chat that has never been connected still receives its own answers. */
  isReleased = false;

  get isObserved() {
    return this.#observers.size > 0;
  }

  /**
   * Add an observer, and return a function that removes it.
   * @param {(state: ConnectionState) => void} [onChange]
   */
  observe(onChange) {
    const observer = { onChange };
    this.#observers.add(observer);
    this.isReleased = false;
    onChange?.(this.#state);
    return () => {
      this.#observers.delete(observer);
      this.isReleased = !this.isObserved;
    };
  }

  /** @param {ConnectionState} state */
  report(state) {
    if (state === this.#state) return;
    this.#state = state;
    for (const { onChange } of this.#observers) onChange?.(state);
  }
}
