// Detection of a browser's limit of six HTTP/1.1 connections to a host, at which further requests wait without an error.

import { ReadError } from "./errors.js";
import { sendProbe } from "./timeouts.js";

/** @import { Transport } from "./transport.js" */

const PROBE_TIMEOUT_MS = 8000;
/** Together, the probes outlast the time in which a multiplexed read notices a dead network. */
const MAX_PROBES = 3;
const TOO_MANY_CONNECTIONS = {
  status: 429,
  code: "too_many_connections",
  message:
    "the live reads leave no connection for other requests: a browser opens only six HTTP/1.1 connections to a host; " +
    "follow fewer streams, or serve HTTP/2",
};

/**
 * A check that reads which need several requests leave a connection free.
 *
 * A page can see neither the HTTP version of an open request nor the connections of other tabs. The limit shows only
 * in that a small request gets no response, while a multiplexed read from the same server stays connected.
 */
export class ConnectionLimitMonitor {
  #isChecking = false;
  #isOutdated = false;
  #transport;

  /** @param {Transport} transport */
  constructor(transport) {
    this.#transport = transport;
  }

  /**
   * Fail the reads of the newest additional request if no connection is free.
   * @param {string} root
   * @param {RequestCredentials} [credentials]
   */
  async check(root, credentials) {
    this.#isOutdated = true;
    if (this.#isChecking) return;
    this.#isChecking = true;
    let timeouts = 0;
    while (this.#isOutdated && this.#findAdditional()) {
      this.#isOutdated = false;
      const readCount = this.#countReads();
      const signal = AbortSignal.timeout(PROBE_TIMEOUT_MS);
      await sendProbe(this.#transport.fetch, root, credentials, signal);
      if (signal.aborted && this.#isConnectedTo(root)) {
        // The reads of closed streams end, and so free their connections.
        timeouts = this.#countReads() < readCount ? 0 : timeouts + 1;
        this.#isOutdated = true;
      } else {
        timeouts = 0;
      }
      if (timeouts >= MAX_PROBES) this.#findAdditional()?.fail(new ReadError(TOO_MANY_CONNECTIONS));
    }
    this.#isChecking = false;
  }

  /** Return the newest multiplexer that has the same credentials as an older one. */
  #findAdditional() {
    const all = [...this.#transport.multiplexers];
    return all.filter((each) => all.find(({ key }) => key === each.key) !== each).pop();
  }

  #countReads() {
    return [...this.#transport.multiplexers].reduce((sum, each) => sum + each.readCount, 0);
  }

  /** @param {string} root */
  #isConnectedTo(root) {
    return [...this.#transport.multiplexers].some((each) => each.root === root && each.state === "connected");
  }
}
