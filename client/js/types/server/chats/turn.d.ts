import type { Semaphore } from "./semaphore.js";
export declare class Turn {
    #private;
    /** @param {Semaphore[]} queues All requests take them in this order. */
    constructor(queues: Semaphore[]);
    /** @param {number} count Wait for this many queues, and keep only those until the current task ends. */
    take(count: number): Promise<void>;
    /** @type {<T>(reading: Promise<T>) => Promise<T>} Keep the turn during a read, unless the read is slow. */
    keepDuring(reading: Promise<T>): Promise<T>;
    /** Wait for the release. A serverless runtime drops the timers of a request that has ended. */
    end(): Promise<void>;
}
