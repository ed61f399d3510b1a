// One HTTP request and its complete response.
import { ConnectionPool, hasNodeHttp } from "./connection-pool.js";

/**
 * @typedef {object} ExchangeInit
 * @property {string} method
 * @property {Headers} headers
 * @property {string | Uint8Array<ArrayBuffer>} [body]
 * @property {AbortSignal} signal
 */

/**
 * A complete response. It is cheaper than a `Response`, and the names of its headers are in lower case.
 * @typedef {{status: number, headers: Record<string, string>, body: Uint8Array<ArrayBuffer>}} Reply
 */

/** @type {Map<string, ConnectionPool>} By origin. */
const pools = new Map();

/**
 * Send a request, and wait for the end of its response.
 * @param {URL} url
 * @param {ExchangeInit} init
 * @param {typeof fetch} [customFetch]
 * @returns {Promise<Reply>}
 */
export async function exchange(url, init, customFetch) {
  if (!customFetch && hasNodeHttp) return getPool(url).exchange(url, init);
  const response = await (customFetch ?? fetch)(url, { ...init, redirect: "manual" });
  const body = new Uint8Array(await response.arrayBuffer());
  return { status: response.status, headers: Object.fromEntries(response.headers), body };
}

/** @param {URL} url */
function getPool({ origin, protocol }) {
  const pool = pools.get(origin) ?? new ConnectionPool(protocol);
  pools.set(origin, pool);
  return pool;
}
