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
/** The resources that all requests of one user share. */
declare class Usage {
    delegatedName: Promise<string>;
    meters: number;
    openRequests: number;
    answers: number;
    memoryBytes: number;
    /** The time at which the whole burst is available again, as in the generic cell rate algorithm (ITU-T I.371). */
    refilledAtMs: number;
    queue: Semaphore;
    /** A stop does not wait for other requests. It may have to read its chat, so stops take turns among themselves. */
    stopQueue: Semaphore;
    /** @param {string} name Its digest fits the length limit and the character set of `Stream-User`. */
    constructor(name: string);
}
/** The usage of each recent user of one handler. */
export declare class UserLimits {
    #private;
    /** @param {ChatLimits} [limits] */
    constructor(limits?: ChatLimits);
    /**
     * Serve a request within the limits of a user. It is open until its page has received the response.
     * @param {string} name
     * @param {boolean} isStop
     * @param {(meter: RequestMeter) => Promise<Response>} serve
     */
    serve(name: string, isStop: boolean, serve: (meter: RequestMeter) => Promise<Response>): Promise<Response>;
}
/** The resources of one request, from its admission until both its response and its answer have ended. */
export declare class RequestMeter {
    #private;
    /** The number of flush ticks between two appends of the request's answer. */
    ticksPerAppend: number;
    /**
     * @param {Usage} usage
     * @param {Required<ChatLimits>} limits
     * @param {Semaphore} [largeLoads] The queue that all users share. A stop has none, and is not refused for its size.
     */
    constructor(usage: Usage, limits: Required<ChatLimits>, largeLoads?: Semaphore);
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
    /**
     * Read JSON from the cluster in the request's turn, and return when it may parse the result.
     * @template {{body: Uint8Array}} Result
     * @param {() => Promise<Result>} read
     */
    load<Result extends {
        body: Uint8Array;
    }>(read: () => Promise<Result>): Promise<Result>;
    /** @param {Uint8Array} json The request holds it. A large request is refused if the others hold too much memory. */
    addMemory(json: Uint8Array): void;
    /**
     * Wait for a change without counting as an open request. The caller must have discarded what it has loaded.
     * @template T
     * @param {Promise<T>} change
     */
    waitForChange<T>(change: Promise<T>): Promise<T>;
    /** @param {Promise<unknown>} work It counts as an open request of the user until it has ended. */
    countAsOpen(work: Promise<unknown>): Promise<void>;
    /** Count the answer that the request is about to start, or throw a `RequestError` if the user has too many. */
    reserveAnswer(): void;
    /** @param {Promise<unknown>} writing The reserved answer and the request's memory count until it has ended. */
    startAnswer(writing: Promise<unknown>): void;
}
export {};
