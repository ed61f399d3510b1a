import type { Options } from "../durable-streams.js";
import type { ChatEvent, Message } from "./events.js";
export type History = {
    messages: Message[];
    /**
     * The events between the messages and `offset`, which the page replays.
     */
    events?: ChatEvent[];
    path: string;
    offset: string;
    /**
     * The latest response that starts before `events` and `offset`.
     */
    lastResponseId: string;
    /**
     * The chat's latest response.
     */
    responseId: string;
    /**
     * Whether that response is in flight or waits for a page.
     */
    isPending: boolean;
    /**
     * The requests of the most recent responses, oldest first.
     */
    requestIds: string[];
    /**
     * The text with which the latest response has failed before `offset`.
     */
    error?: string;
    /**
     * In a reply, the response before the one that the request has started.
     */
    previousResponseId?: string;
};
export type Position = {
    path: string;
    offset: string;
    isIdle: boolean;
};
/** The client of one chat's routes. */
export declare class Backend {
    #private;
    /**
     * @param {string} api
     * @param {Partial<Options>} options
     */
    constructor(api: string, options: Partial<Options>);
    /** The latest response whose question is in the latest history. */
    get cachedResponseId(): string;
    /** @param {AbortSignal} [signal] */
    loadHistory(signal?: AbortSignal): Promise<History>;
    /**
     * Start a response, and return the history before it. The request refers to the messages of the latest history.
     * @param {{messages: Message[], [field: string]: unknown}} fields
     * @param {Record<string, string>} [extraHeaders]
     */
    send(fields: {
        messages: Message[];
        [field: string]: unknown;
    }, extraHeaders?: Record<string, string>): Promise<History>;
    /** @param {string} responseId */
    stop(responseId: string): Promise<void>;
    /**
     * Wait for the events after an offset.
     * @param {Position} position
     * @param {AbortSignal} signal
     */
    readEvents(position: Position, signal: AbortSignal): Promise<{
        events: ChatEvent[];
        nextOffset: string;
        isClosed: boolean;
    }>;
    /**
     * Pause the polls of a hidden tab, because a browser opens only six connections to a host over HTTP/1.1.
     * @param {AbortSignal} signal
     */
    pauseWhileHidden(signal: AbortSignal): Promise<void>;
    /**
     * Repeat an operation until it succeeds, fails permanently or is aborted.
     * @template T
     * @param {() => Promise<T>} operation
     * @param {AbortSignal} [signal]
     */
    retry<T>(operation: () => Promise<T>, signal?: AbortSignal): Promise<T>;
}
/** The client of a shared chat's routes, which only reads. */
export declare class SharedBackend extends Backend {
    /**
     * @param {string} api The handler's URL.
     * @param {string} shareId
     * @param {Partial<Options>} options
     */
    constructor(api: string, shareId: string, options: Partial<Options>);
    /** @returns {Promise<never>} */
    send(): Promise<never>;
    stop(): Promise<void>;
}
/** @param {unknown} error */
export declare function isTemporary(error: unknown): boolean;
