/** @param {AbortSignal | null} [signal] */
export declare function abortReason(signal?: AbortSignal | null): any;
/** @param {AbortSignal | null} [signal] */
export declare function throwIfAborted(signal?: AbortSignal | null): void;
