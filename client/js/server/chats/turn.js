// A request's turn in its user's queue.
//
// A turn ends as soon as its request waits for anything but a read. No caller releases it, so an upload, a hook, a write
// or a long poll cannot hold it by mistake.

/** @import { Semaphore } from "./semaphore.js" */

/** The time for which a read keeps the turn. A slow cluster must not make a user's requests wait for each other. */
const SLOW_READ_MS = 20;
/** Calls a function after the current task. A timer would add a millisecond to each turn. */
const defer = /** @type {any} */ (globalThis).setImmediate ?? setTimeout;

export class Turn {
  /** @type {Set<Semaphore>} */
  #held = new Set();
  /** Increased to cancel a scheduled release. */
  #generation = 0;

  /**
   * Wait for the turn, and keep it until the current task ends.
   * @param {Semaphore[]} queues
   */
  async take(queues) {
    const generation = ++this.#generation;
    for (const queue of queues) {
      if (!this.#held.has(queue)) await queue.acquire();
      this.#held.add(queue);
    }
    defer(() => this.#release(generation));
  }

  /**
   * Keep the turn during a read, unless the read is slow.
   * @template T
   * @param {Promise<T>} reading
   */
  keepDuring(reading) {
    const generation = ++this.#generation;
    const timer = setTimeout(() => this.#release(generation), SLOW_READ_MS);
    return reading.finally(() => {
      clearTimeout(timer);
      defer(() => this.#release(generation));
    });
  }

  /** @param {number} generation */
  #release(generation) {
    if (generation !== this.#generation) return;
    for (const queue of this.#held) queue.release();
    this.#held.clear();
  }
}
