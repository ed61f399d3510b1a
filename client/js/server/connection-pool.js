// HTTP requests with `node:http`. In Node.js, `fetch` takes several times the CPU time, closes the connection after
// each HEAD request, and opens connections without limit.

/** @import { ExchangeInit, Reply } from "./exchange.js" */

// An import of `node:http` would fail in other runtimes, and this package does not depend on the types of Node.js.
const { process, Buffer } = /** @type {any} */ (globalThis);

/**
 * The limit on concurrent handshakes. Without it, a short delay makes every new request open a connection, and their
 * TLS handshakes prolong the delay. The number of connections has no limit, so slow requests do not block others.
 */
export const MAX_HANDSHAKES = 2;
/**
 * Each such period by which the timers are late allows one more handshake. A connection serves at most one request in
 * a turn of the event loop, so long turns need many connections. A handshake takes much less CPU time than this, so the
 * additional ones cannot sustain the lag.
 */
const LAG_PER_HANDSHAKE_MS = 10;
/** It is below the idle timeouts of nodes and of common load balancers. */
const IDLE_TIMEOUT_MS = 50_000;

/** Other runtimes only emulate the module, without the events that the pool needs. */
export const hasNodeHttp = Boolean(process?.getBuiltinModule && process.versions?.undici && !process.versions.deno);

/** A failure before a request had a connection, so no server has received it. `cause` has the reason. */
export class ConnectError extends Error {
  /** @param {unknown} cause */
  constructor(cause) {
    super("cannot connect", { cause });
  }
}

/** The connections to one origin. Idle ones do not keep the process alive. */
export class ConnectionPool {
  #http;
  #agent;
  #connectedEvent;
  #handshakeCount = 0;
  /** @type {Set<() => void>} The functions that send the waiting requests, oldest first. */
  #waiting = new Set();
  #isMeasuringLag = false;

  /** @param {string} protocol */
  constructor(protocol) {
    const isSecure = protocol === "https:";
    this.#http = process.getBuiltinModule(isSecure ? "node:https" : "node:http");
    this.#connectedEvent = isSecure ? "secureConnect" : "connect";
    // In a long turn, all connections become idle together, and the next turn needs them again.
    this.#agent = new this.#http.Agent({ keepAlive: true, timeout: IDLE_TIMEOUT_MS, maxFreeSockets: Infinity });
    this.#agent.on("free", () => this.#sendWaiting());
  }

  /**
   * @param {URL} url
   * @param {ExchangeInit} init
   * @returns {Promise<Reply>}
   */
  exchange(url, init) {
    return new Promise((resolve, reject) => {
      let isConnected = false;
      function onConnect() {
        isConnected = true;
        init.onConnect?.();
      }
      const fail = (/** @type {unknown} */ error) => reject(isConnected ? error : new ConnectError(error));
      const send = () => this.#send(url, init, onConnect).then(resolve, fail);
      init.signal.addEventListener("abort", () => {
        this.#waiting.delete(send);
        fail(init.signal.reason);
      });
      this.#waiting.add(send);
      this.#sendWaiting();
    });
  }

  #sendWaiting(maxHandshakes = MAX_HANDSHAKES) {
    for (const send of this.#waiting) {
      const hasIdleConnection = Object.keys(this.#agent.freeSockets).length > 0;
      if (!hasIdleConnection && this.#handshakeCount >= maxHandshakes) {
        this.#measureLag();
        return;
      }
      this.#waiting.delete(send);
      send();
    }
  }

  /** Set a timer, and start the additional handshakes that its lag allows. */
  #measureLag() {
    if (this.#isMeasuringLag) return;
    this.#isMeasuringLag = true;
    const dueAtMs = performance.now() + LAG_PER_HANDSHAKE_MS;
    setTimeout(() => {
      this.#isMeasuringLag = false;
      const lagMs = Math.max(0, performance.now() - dueAtMs);
      this.#sendWaiting(MAX_HANDSHAKES + Math.floor(lagMs / LAG_PER_HANDSHAKE_MS));
    }, LAG_PER_HANDSHAKE_MS);
  }

  /**
   * @param {URL} url
   * @param {ExchangeInit} init
   * @param {() => void} onConnect Called when the request has a connection. From then on, the server may receive it.
   * @returns {Promise<Reply>}
   */
  #send(url, { method, headers, body, signal }, onConnect) {
    return new Promise((resolve, reject) => {
      const request = this.#http.request(url, { agent: this.#agent, method, headers: Object.fromEntries(headers) });
      if (request.reusedSocket) {
        onConnect();
      } else {
        this.#countHandshake(request);
        request.once("socket", (/** @type {any} */ socket) => socket.once(this.#connectedEvent, onConnect));
        // If an upload fails just after an early response, such as status 413, Node.js has already removed its own
        // listener from the socket. The unhandled error would end the process.
        request.once("socket", (/** @type {any} */ socket) => socket.on("error", ignoreError));
      }
      if (body !== undefined) request.setHeader("content-length", Buffer.byteLength(body));
      signal.addEventListener("abort", () => request.destroy(signal.reason));
      request.on("error", reject);
      request.on("response", (/** @type {any} */ response) => {
        // Without Content-Length, Node.js would expect the end of the connection, although this response has no body.
        if (method === "HEAD" && response.headers.connection === undefined) request.shouldKeepAlive = true;
        /** @type {Uint8Array[]} */
        const chunks = [];
        response.on("error", reject);
        response.on("data", (/** @type {Uint8Array} */ chunk) => chunks.push(chunk));
        response.on("end", () => {
          resolve({ status: response.statusCode, headers: response.headers, body: Buffer.concat(chunks) });
        });
      });
      request.end(body);
    });
  }

  /** @param {any} request A `ClientRequest` that opens a connection. */
  async #countHandshake(request) {
    this.#handshakeCount++;
    await new Promise((resolve) => {
      request.once("socket", (/** @type {any} */ socket) => socket.once(this.#connectedEvent, resolve));
      request.once("close", resolve);
    });
    this.#handshakeCount--;
    this.#sendWaiting();
  }
}

/** Ignore the error of a socket. A request that is still in flight receives it too. */
function ignoreError() {}
