import { Semaphore } from "./semaphore.js";
export declare const READ_COST_MS = 20;
export declare const WRITE_COST_MS = 50;
export declare const STORED_BYTES_PER_MS = 1000;
/**
 * Return the approximate memory of JSON once it is parsed, in bytes.
 * @param {Uint8Array} json
 */
export declare function estimateMemory(json: Uint8Array): number;
/** A rate limit that delays excess requests, with the generic cell rate algorithm (ITU-T I.371). */
export declare class RateLimiter {
    /** The time at which the whole burst is available again. */
    refilledAtMs: number;
    /**
     * Charge a request, and return how long it must wait, in milliseconds. One request alone never waits.
     * @param {number} costMs
     * @param {number} nowMs
     */
    charge(costMs: number, nowMs: number): number;
}
/** The resources that all requests of one user share. */
declare class Usage {
    /** The value of `Stream-User`. A digest fits the header's length limit and its character set. */
    delegatedName: Promise<string>;
    openRequests: number;
    idlePolls: number;
    answers: number;
    memoryBytes: number;
    rate: RateLimiter;
    /** It delays only large requests, so that a user can always open, stop and delete other chats. */
    loadRate: RateLimiter;
    smallReads: Semaphore;
    largeRequests: Semaphore;
    /** @param {string} name */
    constructor(name: string);
}
/** The usage of each recent user of one handler. */
export declare class UserLimits {
    #private;
    /**
     * Count a new request. The caller must close the result.
     * @param {string} name
     * @throws {RequestError} The user has too many open requests.
     */
    admit(name: string): RequestMeter;
}
/** The resources of one request, from its admission until both its response and its answer have ended. */
export declare class RequestMeter {
    #private;
    /** The number of flush ticks between two appends of the request's answer. */
    ticksPerAppend: number;
    /**
     * @param {Usage} usage
     * @param {Semaphore} largeLoads The permits that all users share.
     */
    constructor(usage: Usage, largeLoads: Semaphore);
    get isLarge(): boolean;
    /** Return the headers with which the cluster charges a read to the user instead of the backend. */
    readHeaders(): Promise<{
        "Stream-User": string;
    }>;
    /**
     * Wait for the user's rate limit. A disconnect does not end the wait, so the limit on open requests bounds the debt.
     * @param {number} costMs
     */
    charge(costMs: number): Promise<void>;
    /**
     * Wait until the user may append this much.
     * @param {number} sizeBytes
     */
    chargeAppend(sizeBytes: number): Promise<void>;
    /**
     * Count a piece of the request's body. An upload holds no permit, because it can stall.
     * @param {Uint8Array} json
     * @throws {RequestError} The user's other requests hold too much memory.
     */
    addUpload(json: Uint8Array): void;
    /** Wait until the request may parse its body. */
    finishUpload(): Promise<void>;
    /**
     * Read JSON from the cluster, and wait until the request may parse it. The loads of a request must not overlap.
     * @template {{body: Uint8Array}} Result
     * @param {() => Promise<Result>} read
     * @throws {RequestError} The user's other requests hold too much memory.
     */
    load<Result extends {
        body: Uint8Array;
    }>(read: () => Promise<Result>): Promise<Result>;
    /**
     * Wait without counting as an open request. The caller must have discarded what it has loaded.
     * @param {Promise<unknown>} event
     */
    waitIdle(event: Promise<unknown>): Promise<void>;
    /**
     * Count the answer that the request is about to start.
     * @throws {RequestError} The user has too many answers in flight.
     */
    reserveAnswer(): void;
    /**
     * Keep the reserved answer and the request's memory counted until the answer has ended.
     * @param {Promise<unknown>} writing
     */
    startAnswer(writing: Promise<unknown>): void;
    /** Release the permits, because the request has all that it needs. Its memory stays counted. */
    finishLoading(): void;
    /** Record that the response was sent or discarded. */
    close(): void;
}
export {};
