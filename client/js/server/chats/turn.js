// A request's turn in its user's queue.
//
// A turn ends as soon as its request waits for anything but a read. No caller releases it, so an upload, a hook, a write
// or a long poll cannot hold it by mistake. The steps of one request must not overlap.

/** @import { Semaphore } from "./semaphore.js" */

/** The time for which a read keeps the turn. A slow cluster must not make a user's requests wait for each other. */
const SLOW_READ_MS = 1000;
/** Calls a function after the current task. A timer would add a millisecond to each turn. */
const defer = /** @type {any} */ (globalThis).setImmediate ?? setTimeout;

export class Turn {
  #queues;
  #heldCount = 0;
  /** Increased to cancel a scheduled release. */
  #generation = 0;

  /** @param {Semaphore[]} queues All requests take them in this order. */
  constructor(queues) {
    this.#queues = queues;
  }

  /** @param {number} count Wait for this many queues, and keep only those until the current task ends. */
  async take(count) {
    const generation = ++this.#generation;
    this.#release(generation, count);
    for (; this.#heldCount < count; this.#heldCount++) await this.#queues[this.#heldCount].acquire();
    defer(() => this.#release(generation));
  }

  /** @type {<T>(reading: Promise<T>) => Promise<T>} Keep the turn during a read, unless the read is slow. */
  keepDuring(reading) {
    const generation = ++this.#generation;
    // A slow read keeps the first queue. More reads would slow the cluster further.
    const timer = setTimeout(() => this.#release(generation, 1), SLOW_READ_MS);
    return reading.finally(() => {
      clearTimeout(timer);
      defer(() => this.#release(generation));
    });
  }

  /** Wait for the release. A serverless runtime drops the timers of a request that has ended. */
  async end() {
    if (this.#heldCount > 0) await new Promise((resolve) => defer(resolve));
  }

  /** @param {number} generation */
  #release(generation, keptCount = 0) {
    while (generation === this.#generation && this.#heldCount > keptCount) this.#queues[--this.#heldCount].release();
  }
}
