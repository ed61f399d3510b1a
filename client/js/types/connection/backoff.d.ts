/** @param {number} failures The number of consecutive failures. */
export declare function backoffMs(failures: number): number;
