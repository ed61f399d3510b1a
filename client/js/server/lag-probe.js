// Detection of an event loop that is blocked or saturated.

const PROBE_INTERVAL_MS = 100;
/** Well above an ordinary garbage collection, and well below the interval of a lease's heartbeats. */
const LAG_THRESHOLD_MS = 300;

/** A timer that reveals whether the timers of the process are late. It runs until `stop` is called. */
export class LagProbe {
  #firedAtMs = performance.now();
  #timer;

  constructor() {
    this.#timer = setInterval(() => {
      this.#firedAtMs = performance.now();
    }, PROBE_INTERVAL_MS);
    // Some runtimes other than Node.js return a number.
    /** @type {{unref?: () => void}} */ (this.#timer).unref?.();
  }

  /** Whether the timer is overdue. This reads the clock, because no timer fires during a long turn of the event loop. */
  get isLagging() {
    const dueAtMs = this.#firedAtMs + PROBE_INTERVAL_MS;
    return performance.now() - dueAtMs >= LAG_THRESHOLD_MS;
  }

  stop() {
    clearInterval(this.#timer);
  }
}
