// A request's queue turn: the permits with which it may read or compute.
//
// A turn ends as soon as its request waits for anything but a read. No caller releases it, so an upload, a hook, a write
// or a long poll cannot hold it by mistake. The phases of one request must not overlap.

/** @import { Semaphore } from "./semaphore.js" */

/**
 * @typedef {object} Queues The queues in which a request waits for a permit. A phase that needs one also needs all
 *   earlier ones.
 * @property {Semaphore} read Limits a user's concurrent reads from the cluster.
 * @property {Semaphore} compute Admits one request of a user at a time, so that a user has only one place in the
 *   following queue.
 * @property {Semaphore} largeRequest Limits the large requests of all users that read or compute at once.
 */

/** @type {(keyof Queues)[]} All requests acquire their permits in this order, which prevents deadlocks. */
const QUEUE_ORDER = ["read", "compute", "largeRequest"];
/** The time for which a read keeps the turn. A slow cluster must not make a user's requests wait for each other. */
const SLOW_READ_MS = 1000;
/** Calls a function after the current task. A timer would add a millisecond to each turn. */
const defer = /** @type {any} */ (globalThis).setImmediate ?? setTimeout;

/** The permits that one request holds. */
export class Turn {
  #semaphores;
  #heldCount = 0;
  /** Increased to cancel a scheduled release. */
  #generation = 0;

  /** @param {Queues} queues */
  constructor(queues) {
    this.#semaphores = QUEUE_ORDER.map((name) => queues[name]);
  }

  /**
   * Wait for a permit of each queue up to and including `lastQueue`. Keep only those, until the current task ends.
   * @param {keyof Queues} lastQueue
   */
  async takeThrough(lastQueue) {
    const neededCount = countThrough(lastQueue);
    const generation = ++this.#generation;
    this.#release(generation, neededCount);
    while (this.#heldCount < neededCount) {
      await this.#semaphores[this.#heldCount].acquire();
      this.#heldCount++;
    }
    defer(() => this.#release(generation));
  }

  /** @type {<T>(reading: Promise<T>) => Promise<T>} Keep the turn during a read, unless the read is slow. */
  keepDuring(reading) {
    const generation = ++this.#generation;
    // A slow read keeps its permit to read, because more reads would slow the cluster further.
    const timer = setTimeout(() => this.#release(generation, countThrough("read")), SLOW_READ_MS);
    return reading.finally(() => {
      clearTimeout(timer);
      defer(() => this.#release(generation));
    });
  }

  /** Wait for the release. A serverless runtime drops the timers of a request that has ended. */
  async end() {
    if (this.#heldCount > 0) await new Promise((resolve) => defer(resolve));
  }

  /**
   * Release all permits except the first `keptCount`, unless a later phase has started.
   * @param {number} generation
   */
  #release(generation, keptCount = 0) {
    if (generation !== this.#generation) return;
    while (this.#heldCount > keptCount) {
      this.#heldCount--;
      this.#semaphores[this.#heldCount].release();
    }
  }
}

/**
 * Return the number of queues up to and including this one.
 * @param {keyof Queues} lastQueue
 */
function countThrough(lastQueue) {
  return QUEUE_ORDER.indexOf(lastQueue) + 1;
}
