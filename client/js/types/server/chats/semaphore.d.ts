/** A fixed number of permits, which callers receive in the order of their requests. */
export declare class Semaphore {
    #private;
    /** @param {number} permits */
    constructor(permits: number);
    /** @returns {Promise<void>} */
    acquire(): Promise<void>;
    release(): void;
}
