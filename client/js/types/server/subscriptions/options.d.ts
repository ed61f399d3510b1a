export type WorkOptions = {
    /**
     * The number of failed attempts, by all workers together, after which a message is
     * dead-lettered. The default is 5. A message that kills its process gets at least three attempts.
     */
    maxAttempts?: number;
    /**
     * The backoff after the first failure. It doubles with each failure, up to ten minutes.
     * The default is one second.
     */
    delayMs?: number;
    /**
     * The time after which `work.signal` is aborted. The default is ten minutes. The stream
     * then waits for the handler for another timeout, but at least a minute. A late return is a success, unless the
     * handler has read `work.signal`.
     */
    timeoutMs?: number;
    /**
     * The number of slots, each of which processes one stream at a time. The default is 10.
     */
    concurrency?: number;
    /**
     * Receives the failures that the worker handles itself. The default is `console.warn`. `subscription` is empty if a
     * pool's failure concerns none.
     */
    onWarning?: (message: string, fields: {
        subscription: string;
        stream?: string;
        error?: unknown;
    }) => void;
};
export type Handler = (work: import("./attempts.js").WorkItem) => unknown;
export type ResolvedOptions = Required<WorkOptions> & {
    handler: Handler;
    drainTimeoutMs: number;
    batchSize?: number;
};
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
export declare function resolveOptions(handler: Handler, options: WorkOptions & {
    drainTimeoutMs?: number;
}): ResolvedOptions;
