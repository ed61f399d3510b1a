import { Semaphore } from "./semaphore.js";
export type ChatLimits = {
    /**
     * Requests that are being served or sent, except waiting polls. The default is 100.
     */
    maxOpenRequests?: number;
    /**
     * Answers in flight. The default is 32.
     */
    maxAnswers?: number;
    /**
     * The estimated memory of the requests and answers. The default is 512 MiB.
     */
    maxBytes?: number;
};
/** @param {Uint8Array} json */
export declare function estimateMemory(json: Uint8Array): number;
/** The queues, the rate and the memory that some of a user's requests share. */
declare class Lane {
    queues: Semaphore[];
    memoryBytes: number;
    largeCount: number;
    /** The time at which the whole burst is available again, as in the generic cell rate algorithm (ITU-T I.371). */
    refilledAtMs: number;
    /** @param {Semaphore} largeLoads A read needs the first queue, a computation two, and a large request all three. */
    constructor(largeLoads: Semaphore);
}
export type Usage = {
    meters: number;
    openRequests: number;
    answers: number;
    lanes: Lane[];
    name: Promise<string>;
};
/** @typedef {{meters: number, openRequests: number, answers: number, lanes: Lane[], name: Promise<string>}} Usage */
/** The usage of each recent user of one handler. */
export declare class UserLimits {
    #private;
    /** @param {ChatLimits} [limits] */
    constructor({ maxOpenRequests, maxAnswers, maxBytes, ...unknown }?: ChatLimits);
    /**
     * Serve a request within the limits of a user. It is open until its page has received the response.
     * @param {string} name Its digest fits the length limit and the character set of `Stream-User`.
     * @param {boolean} isUrgent Stops and deletions have a lane of their own, so they never wait for other requests.
     * @param {(meter: RequestMeter) => Promise<Response>} serve
     */
    serve(name: string, isUrgent: boolean, serve: (meter: RequestMeter) => Promise<Response>): Promise<Response>;
}
/** The resources of one request, from its admission until both its response and its answer have ended. */
export declare class RequestMeter {
    #private;
    /** The number of flush ticks between two appends of the request's answer. */
    ticksPerAppend: number;
    /**
     * @param {Usage} usage
     * @param {Lane} lane
     * @param {Required<ChatLimits>} limits
     */
    constructor(usage: Usage, lane: Lane, limits: Required<ChatLimits>);
    /** @param {(meter: RequestMeter) => Promise<Response>} serve */
    run(serve: (meter: RequestMeter) => Promise<Response>): Promise<Response>;
    /** Return the headers with which the cluster charges a read to the user instead of the backend. */
    readHeaders(): Promise<{
        "Stream-User": string;
    }>;
    /** Wait until the user's rate allows this many requests. One request alone never waits. */
    throttle(count?: number): Promise<void>;
    /** @param {number} sizeBytes The size of what the request is about to store. */
    beginWrite(sizeBytes: number): Promise<void>;
    /** Wait until the request may compute. Its turn ends when it waits for anything but `load`. */
    takeTurn(): Promise<void>;
    /** Let the event loop renew the leases of other answers between two passes over very large JSON. */
    pause(): Promise<void>;
    /** @param {Uint8Array} json The request holds it. A large request is refused if the others hold too much memory. */
    addMemory(json: Uint8Array): void;
    /** Stop counting a poll that is about to wait. One change can wake many polls, so it does not count afterwards. */
    markWaiting(): void;
    /** @param {Promise<unknown>} work It counts as an open request of the user until it has ended. */
    countAsOpen(work: Promise<unknown>): Promise<void>;
    /** Count the answer that the request is about to start, or throw a `RequestError` if the user has too many. */
    reserveAnswer(): void;
    /** @param {Promise<unknown>} writing The reserved answer and the request's memory count until it has ended. */
    startAnswer(writing: Promise<unknown>): void;
}
export {};
