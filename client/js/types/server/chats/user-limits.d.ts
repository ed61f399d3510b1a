import { Semaphore } from "./semaphore.js";
export type ChatLimits = {
    /**
     * Requests that are being served or sent, except waiting polls. The default is 100.
     */
    maxOpenRequests?: number;
    /**
     * Answers in flight. The default is 32. The attempts of `recover` have a separate limit
     * of this size, at which they wait.
     */
    maxAnswers?: number;
    /**
     * The estimated memory of the requests and answers. The default is 512 MiB.
     */
    maxBytes?: number;
};
/**
 * Estimate the memory that a request needs for this JSON text, in bytes.
 * @param {Uint8Array} json
 */
export declare function estimateMemory(json: Uint8Array): number;
/** The queues, the rate and the memory that a user's requests of one priority share. */
declare class Budget {
    queues: {
        read: Semaphore;
        compute: Semaphore;
        largeRequest: Semaphore;
    };
    memoryBytes: number;
    largeRequestCount: number;
    /** The time at which the whole burst is available again, as in the generic cell rate algorithm (ITU-T I.371). */
    refilledAtMs: number;
    /** @param {Semaphore} sharedQueue The queue that the large requests of all users share. */
    constructor(sharedQueue: Semaphore);
}
export type Usage = {
    normalBudget: Budget;
    /**
     * The budget of stops and deletions, which must never wait for other requests.
     */
    urgentBudget: Budget;
    /**
     * The requests that still use this object, including waiting polls and those with an answer.
     */
    meters: number;
    /**
     * The requests that count against `maxOpenRequests`.
     */
    openRequests: number;
    /**
     * The answers that are reserved or in flight.
     */
    answers: number;
    /**
     * The value of `Stream-User`.
     */
    name: Promise<string>;
};
/**
 * @typedef {object} Usage The resources of one user.
 * @property {Budget} normalBudget
 * @property {Budget} urgentBudget The budget of stops and deletions, which must never wait for other requests.
 * @property {number} meters The requests that still use this object, including waiting polls and those with an answer.
 * @property {number} openRequests The requests that count against `maxOpenRequests`.
 * @property {number} answers The answers that are reserved or in flight.
 * @property {Promise<string>} name The value of `Stream-User`.
 */
/** The usage of each recent user of one handler. */
export declare class UserLimits {
    #private;
    /** @param {ChatLimits} [limits] */
    constructor({ maxOpenRequests, maxAnswers, maxBytes, ...unknown }?: ChatLimits);
    /** The number of answers that each user may have in flight. */
    get maxAnswers(): number;
    /**
     * Serve a request within the limits of a user. It is open until its page has received the HTTP response.
     * @param {string} name Its digest fits the length limit and the character set of `Stream-User`.
     * @param {boolean} isUrgent Whether the request is a stop or a deletion.
     * @param {(meter: RequestMeter) => Promise<Response>} serve
     */
    serve(name: string, isUrgent: boolean, serve: (meter: RequestMeter) => Promise<Response>): Promise<Response>;
}
/** The resources of one request, from its admission until both its HTTP response and its answer have ended. */
export declare class RequestMeter {
    #private;
    /** The number of flush ticks between two appends of the request's answer. */
    ticksPerAppend: number;
    /**
     * @param {Usage} usage
     * @param {Budget} budget
     * @param {Required<ChatLimits>} limits
     */
    constructor(usage: Usage, budget: Budget, limits: Required<ChatLimits>);
    /**
     * Run the request's handler once the user's rate allows it. Then release an answer that has not started.
     * @param {(meter: RequestMeter) => Promise<Response>} serve
     */
    run(serve: (meter: RequestMeter) => Promise<Response>): Promise<Response>;
    /** Return the headers with which the cluster charges a read to the user instead of the backend. */
    readHeaders(): Promise<{
        "Stream-User": string;
    }>;
    /** Wait until the user's rate allows this many requests. One request alone never waits. */
    throttle(count?: number): Promise<void>;
    /**
     * Wait until the user's rate allows a write. The memory limit no longer rejects the request afterwards.
     * @param {number} sizeBytes The size of what the request is about to store.
     */
    beginWrite(sizeBytes: number): Promise<void>;
    /** Wait until the request may compute. Its queue turn ends when it waits for anything but `load`. */
    takeTurn(): Promise<void>;
    /** Let the event loop renew the leases of other answers between two passes over very large JSON. */
    pause(): Promise<void>;
    /**
     * Count JSON that the request holds. Refuse a large request if the user's other requests hold too much memory.
     * @param {Uint8Array} json
     */
    addMemory(json: Uint8Array): void;
    /** Stop counting a poll that is about to wait. One change can wake many polls, so it does not count afterwards. */
    markWaiting(): void;
    /**
     * Count work as an open request of the user until it has ended.
     * @param {Promise<unknown>} work
     */
    countAsOpen(work: Promise<unknown>): Promise<void>;
    /** Count the answer that the request is about to start, or throw a `RequestError` if the user has too many. */
    reserveAnswer(): void;
    /**
     * Count the reserved answer and the request's memory until `writing` has settled.
     * @param {Promise<unknown>} writing
     */
    startAnswer(writing: Promise<unknown>): void;
}
export {};
