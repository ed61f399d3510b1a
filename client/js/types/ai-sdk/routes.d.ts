import type { ChatTransport, UIMessage, UIMessageChunk } from "ai";
import type { TransportOptions } from "../ai-sdk.js";
export type SendOptions = Parameters<ChatTransport<UIMessage>["sendMessages"]>[0];
export type History = {
    keep: number;
    messages: UIMessage[];
    removedIds: string[];
    responseId: string;
    cursor: string;
    errorText?: string;
};
export type OpenResponse = {
    /**
     * The ID and the metadata of the message that the response writes.
     */
    answer: UIMessage;
    /**
     * The first chunk.
     */
    start: UIMessageChunk;
    reader: ReadableStreamDefaultReader<UIMessageChunk>;
};
/** @typedef {Parameters<ChatTransport<UIMessage>["sendMessages"]>[0]} SendOptions */
/**
 * The response of the history route. docs/reference/ai-sdk.md explains the fields.
 * @typedef {{keep: number, messages: UIMessage[], removedIds: string[], responseId: string, cursor: string,
 *   errorText?: string}} History
 */
/**
 * A UI message stream whose first chunk has been read.
 * @typedef {object} OpenResponse
 * @property {UIMessage} answer The ID and the metadata of the message that the response writes.
 * @property {UIMessageChunk} start The first chunk.
 * @property {ReadableStreamDefaultReader<UIMessageChunk>} reader
 */
/**
 * Return the HTTP status of a failed request, or 0 if the backend has not responded.
 * @param {Error & {statusCode?: number}} error
 */
export declare function statusCodeOf(error: Error & {
    statusCode?: number;
}): number;
/** The routes of one chat. On a dead network, each request fails after a timeout. */
export declare class ChatRoutes {
    #private;
    /** @param {TransportOptions & {id: string}} options */
    constructor(options: TransportOptions & {
        id: string;
    });
    /**
     * Send the page's messages. The request cannot be aborted, because the page must learn whether they were stored.
     *
     * The application adds fields to the body, and may alter the last message. It cannot change the rest of the list,
     * because shortening a request must not shorten the stored chat.
     * @param {SendOptions} request
     * @param {(altered: UIMessage | undefined) => object} encode Takes the application's version of the last message, and
     *   returns the fields that describe the change.
     */
    send(request: SendOptions, encode: (altered: UIMessage | undefined) => object): Promise<OpenResponse>;
    /**
     * Open a replay of the newest answer, if there is one.
     * @param {AbortSignal} signal It has no effect once the response has been returned.
     */
    resume(signal: AbortSignal): Promise<OpenResponse | undefined>;
    /**
     * @param {string} cursor The cursor of the previous history, or an empty string.
     * @param {AbortSignal} signal
     * @returns {Promise<History>}
     */
    load(cursor: string, signal: AbortSignal): Promise<History>;
    /**
     * Run one long poll, and return whether the chat has changed since a response or an update.
     * @param {string} responseId
     * @param {AbortSignal} signal
     */
    waitForChange(responseId: string, signal: AbortSignal): Promise<boolean>;
    /** @param {string} responseId */
    stop(responseId: string): Promise<void>;
}
/** The routes of a shared chat, which only read. */
export declare class SharedChatRoutes extends ChatRoutes {
    /** @param {TransportOptions & {id: string}} options `id` is the share ID. */
    constructor(options: TransportOptions & {
        id: string;
    });
    /** @returns {Promise<never>} */
    send(): Promise<never>;
    stop(): Promise<void>;
}
