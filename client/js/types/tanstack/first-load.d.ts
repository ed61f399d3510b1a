import type { Backend } from "./backend.js";
export declare class FirstLoad {
    #private;
    /** It has no result if the page has unsubscribed. */
    history: Promise<import("./backend.js").History | undefined>;
    /**
     * @param {Backend} backend
     * @param {AbortSignal} signal
     */
    constructor(backend: Backend, signal: AbortSignal);
    /**
     * Wait for the load, and return the reason if the wait has ended without it.
     * @returns {Promise<unknown>}
     */
    wait(): Promise<unknown>;
    /** @param {unknown} reason */
    rejectWaiters(reason: unknown): void;
}
