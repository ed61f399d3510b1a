// One HTTP request and its complete response.
import { ConnectError, ConnectionPool, hasNodeHttp } from "./connection-pool.js";

/**
 * @typedef {object} ExchangeInit
 * @property {string} method
 * @property {Headers} headers
 * @property {string | Uint8Array<ArrayBuffer>} [body]
 * @property {AbortSignal} signal
 * @property {() => void} [onConnect] Called when the request has a connection. `fetch` does not report that.
 */

/**
 * A complete response. It is cheaper than a `Response`, and the names of its headers are in lower case.
 * @typedef {{status: number, headers: Record<string, string>, body: Uint8Array<ArrayBuffer>}} Reply
 */

/** The system calls of Node.js that precede a connection. */
const CONNECT_SYSCALLS = ["getaddrinfo", "connect"];
/** The codes with which the `fetch` of Node.js and of Bun report that there was no connection. */
const CONNECT_CODES = ["ECONNREFUSED", "UND_ERR_CONNECT_TIMEOUT", "ConnectionRefused"];

/** @type {Map<string, ConnectionPool>} By origin. */
const pools = new Map();

/**
 * Send a request, and wait for the end of its response.
 * @param {URL} url
 * @param {ExchangeInit} init
 * @param {typeof fetch} [customFetch]
 * @returns {Promise<Reply>}
 * @throws {ConnectError} The request was not sent. After any other error, the server may have received it.
 */
export async function exchange(url, init, customFetch) {
  if (!customFetch && hasNodeHttp) return getPool(url).exchange(url, init);
  const { method, headers, signal } = init;
  let response;
  try {
    response = await (customFetch ?? fetch)(url, { method, headers, body: init.body, signal, redirect: "manual" });
  } catch (error) {
    throw isConnectFailure(error) ? new ConnectError(error) : error;
  }
  const body = new Uint8Array(await response.arrayBuffer());
  return { status: response.status, headers: Object.fromEntries(response.headers), body };
}

/** @param {any} error A failure of `fetch`. */
function isConnectFailure(error) {
  const reason = error?.cause ?? error;
  return CONNECT_SYSCALLS.includes(reason?.syscall) || CONNECT_CODES.includes(reason?.code);
}

/** @param {URL} url */
function getPool({ origin, protocol }) {
  const pool = pools.get(origin) ?? new ConnectionPool(protocol);
  pools.set(origin, pool);
  return pool;
}
