export declare const MIN_BACKOFF_MS = 100;
export declare const MAX_BACKOFF_MS = 5000;
/** @param {number} failures The number of consecutive failures. */
export declare function backoffMs(failures: number): number;
