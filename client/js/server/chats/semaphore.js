// A counting semaphore.

/** A fixed number of permits, which callers receive in the order of their requests. */
export class Semaphore {
  #available;
  /** @type {(() => void)[]} */
  #waiters = [];

  /** @param {number} permits */
  constructor(permits) {
    this.#available = permits;
  }

  /** @returns {Promise<void>} */
  async acquire() {
    if (this.#available === 0) return new Promise((resolve) => this.#waiters.push(resolve));
    this.#available--;
  }

  release() {
    const next = this.#waiters.shift();
    if (next) next();
    else this.#available++;
  }
}
