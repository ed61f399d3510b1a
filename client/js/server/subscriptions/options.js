// The options of workers and webhook receivers.
import { refuseGenerator } from "./handlers.js";

/** A timer with a longer delay fires at once. */
const MAX_TIMER_MS = 2 ** 31 - 1;

/**
 * @typedef {object} WorkOptions Give all workers of a subscription the same values.
 * @property {number} [maxAttempts] The number of failed attempts, by all workers together, after which a message is
 *   dead-lettered. The default is 5. A message that kills its process gets at least three attempts.
 * @property {number} [delayMs] The backoff after the first failure. It doubles with each failure, up to ten minutes.
 *   The default is one second.
 * @property {number} [timeoutMs] The time after which `work.signal` is aborted. The default is ten minutes. The stream
 *   then waits for the handler for another timeout, but at least a minute. A late return is a success, unless the
 *   handler has read `work.signal`.
 * @property {number} [concurrency] The number of slots, each of which processes one stream at a time. The default is 10.
 * @property {(message: string, fields: {subscription: string, stream?: string, error?: unknown}) => void} [onWarning]
 *   Receives the failures that the worker handles itself. The default is `console.warn`. `subscription` is empty if a
 *   pool's failure concerns none.
 */

/**
 * @callback Handler Processes one message. If it throws, the message is retried and finally dead-lettered.
 * @param {import("./attempts.js").WorkItem} work
 * @returns {unknown}
 */

/** @typedef {Required<WorkOptions> & {handler: Handler, drainTimeoutMs: number, batchSize?: number}} ResolvedOptions */

/**
 * Validate the options, and fill in their defaults.
 * @param {Handler} handler
 * @param {WorkOptions & {drainTimeoutMs?: number}} options
 * @returns {ResolvedOptions}
 */
export function resolveOptions(handler, options) {
  if (typeof handler !== "function" || /^class[\s{]/.test(Function.prototype.toString.call(handler))) {
    throw new TypeError("the handler must be a function that takes one work item");
  }
  refuseGenerator(handler);
  const { maxAttempts = 5, delayMs = 1000, timeoutMs = 600_000, concurrency = 10 } = options;
  const { drainTimeoutMs = 0, onWarning = console.warn } = options;
  if (typeof onWarning !== "function") throw new TypeError("onWarning must be a function");
  const numbers = { maxAttempts, delayMs, timeoutMs, concurrency, drainTimeoutMs };
  for (const [name, value] of Object.entries(numbers)) {
    const min = name === "drainTimeoutMs" ? 0 : 1;
    if (!Number.isInteger(value) || value < min || value > MAX_TIMER_MS) {
      throw new RangeError(`invalid ${name} ${value}: expected an integer from ${min} to ${MAX_TIMER_MS}`);
    }
  }
  /** @type {typeof onWarning} A failure of the application's logger must not end the worker. */
  const warnSafely = (message, fields) => {
    Promise.try(onWarning, message, fields).catch((error) => console.error(message, fields, error));
  };
  return { ...numbers, handler, onWarning: warnSafely };
}
