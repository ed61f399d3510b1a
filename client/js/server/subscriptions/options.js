// The options of workers and webhook receivers.

/** A timer with a longer delay fires at once. */
const MAX_TIMER_MS = 2 ** 31 - 1;

/**
 * @typedef {object} WorkOptions Give all workers of a subscription the same values.
 * @property {number} [maxAttempts] The number of failed attempts, by all workers together, after which a message is
 *   dead-lettered. The default is 5. A message that kills its process gets at least three attempts.
 * @property {number} [delayMs] The backoff after the first failure. It doubles with each failure, up to ten minutes.
 *   The default is one second.
 * @property {number} [timeoutMs] The time after which an attempt fails. The default is ten minutes. The worker then
 *   aborts `work.signal` and continues, even if the handler ignores the signal.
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

/**
 * Validate the options, and fill in their defaults.
 * @param {Handler} handler
 * @param {WorkOptions} options
 * @returns {Required<WorkOptions>}
 */
export function resolveOptions(handler, options) {
  if (typeof handler !== "function") throw new TypeError("the handler must be a function that takes one work item");
  const { maxAttempts = 5, delayMs = 1000, timeoutMs = 600_000, concurrency = 10, onWarning = console.warn } = options;
  const numbers = { maxAttempts, delayMs, timeoutMs, concurrency };
  for (const [name, value] of Object.entries(numbers)) {
    if (!Number.isInteger(value) || value < 1 || value > MAX_TIMER_MS) {
      throw new RangeError(`invalid ${name} ${value}: expected an integer from 1 to ${MAX_TIMER_MS}`);
    }
  }
  return { ...numbers, onWarning };
}
