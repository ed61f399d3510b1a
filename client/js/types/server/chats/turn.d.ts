import type { Semaphore } from "./semaphore.js";
export declare class Turn {
    #private;
    /**
     * Wait for the turn, and keep it until the current task ends.
     * @param {Semaphore[]} queues
     */
    take(queues: Semaphore[]): Promise<void>;
    /**
     * Keep the turn during a read, unless the read is slow.
     * @template T
     * @param {Promise<T>} reading
     */
    keepDuring<T>(reading: Promise<T>): Promise<T>;
}
