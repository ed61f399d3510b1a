// The timeout of one attempt of a request, which discounts the time during which the process is busy.
//
// An event loop runs its timers before it reads its sockets. After a long turn, a plain timer would therefore abort a
// request whose response has already arrived, and close its connection. Here, one turn counts for only a part of the
// timeout, so a request always gets the turns that it needs. A process without lag gets the exact timeout.

/** A DNS lookup, the TCP and TLS handshakes and the response each need one or two turns. */
const MIN_TURNS = 6;
/** A request with a connection needs fewer turns, and a hung node must be noticed before a lease expires. */
const MIN_TURNS_WHEN_CONNECTED = 3;

/** A timer that calls a function once, unless it is stopped. */
export class AttemptTimer {
  #timeoutMs;
  #remainingMs;
  #onTimeout;
  #minTurns = MIN_TURNS;
  /** @type {ReturnType<typeof setTimeout> | undefined} */
  #timer;

  /**
   * @param {number} timeoutMs
   * @param {() => void} onTimeout
   */
  constructor(timeoutMs, onTimeout) {
    this.#timeoutMs = timeoutMs;
    this.#remainingMs = timeoutMs;
    this.#onTimeout = onTimeout;
    this.#scheduleTick();
  }

  /** Record that the request has a connection. */
  recordConnection() {
    this.#minTurns = MIN_TURNS_WHEN_CONNECTED;
  }

  stop() {
    clearTimeout(this.#timer);
  }

  #scheduleTick() {
    const startMs = performance.now();
    const delayMs = Math.min(this.#remainingMs, Math.ceil(this.#timeoutMs / MIN_TURNS));
    // A timer can fire slightly before the clock has advanced by its delay.
    this.#timer = setTimeout(() => this.#tick(Math.max(delayMs, performance.now() - startMs)), delayMs);
  }

  /** @param {number} elapsedMs */
  #tick(elapsedMs) {
    this.#remainingMs -= Math.min(elapsedMs, Math.ceil(this.#timeoutMs / this.#minTurns));
    if (this.#remainingMs > 0) this.#scheduleTick();
    else this.#onTimeout();
  }
}
