import type { UIMessage, UIMessageChunk } from "ai";
import type { History } from "./routes.js";
export type RequestValidity = "applicable" | "obsolete" | "conflicting";
/** @import { UIMessage, UIMessageChunk } from "ai" */
/** @import { History } from "./routes.js" */
/**
 * The effect of a change from elsewhere on a request that has not been stored.
 * - `applicable`: The request only adds a question or tool answers, and can follow the change.
 * - `obsolete`: The chat already has what the request asks for, or no longer waits for its tool results.
 * - `conflicting`: The user must decide again.
 * @typedef {"applicable" | "obsolete" | "conflicting"} RequestValidity
 */
/** What one page knows about its stored chat. Each method that takes `page` takes the messages that the page shows. */
export declare class Conversation {
    #private;
    /** The cursor of the last history, or an empty string before the first one. */
    cursor: string;
    /** The ID of the newest response or update that the page has shown. Requests send it as their proof. */
    responseId: string;
    /** @param {UIMessage[]} initialMessages */
    constructor(initialMessages: UIMessage[]);
    get isLoaded(): boolean;
    /** The last stored message, if it is an answer. */
    get answer(): UIMessage<any, import("ai").UIDataTypes, import("ai").UITools> | undefined;
    /**
     * Apply a history. Return the messages to show, and whether a request with the messages of `page` is still valid.
     * @param {History} history
     * @param {UIMessage[]} page
     * @returns {{messages: UIMessage[], hasChanged: boolean, validity: RequestValidity}}
     */
    merge(history: History, page: UIMessage[]): {
        messages: UIMessage[];
        hasChanged: boolean;
        validity: RequestValidity;
    };
    /**
     * Record that the backend has stored a request. Return the page's messages with the request's answer.
     * @param {UIMessage[]} sent
     * @param {UIMessage} answer
     * @param {UIMessage[]} page
     */
    confirm(sent: UIMessage[], answer: UIMessage, page: UIMessage[]): UIMessage<any, import("ai").UIDataTypes, import("ai").UITools>[];
    /**
     * Return the page's messages without the changes of a request that the backend has refused.
     * @param {string} refusedId The ID of the last message of that request.
     * @param {UIMessage[]} page
     */
    discardRefused(refusedId: string, page: UIMessage[]): UIMessage<any, import("ai").UIDataTypes, import("ai").UITools>[];
    /**
     * Return the user messages at the end of the page that have never been stored.
     * @param {UIMessage[]} page
     */
    findUnsentQuestions(page: UIMessage[]): UIMessage<any, import("ai").UIDataTypes, import("ai").UITools>[];
    /** @param {string} id */
    hasStored(id: string): boolean;
    /**
     * Return the fields with which a request describes its messages as a change of the stored conversation.
     * @param {UIMessage[]} request
     * @param {UIMessage | undefined} altered The application's version of the last message.
     */
    encodeChange(request: UIMessage[], altered: UIMessage | undefined): {
        lastResponseId: string;
        previousMessageId: string;
        messages: (string | UIMessage<any, import("ai").UIDataTypes, import("ai").UITools>)[];
        removedIds: string[];
    };
    /**
     * @param {string} answerId
     * @param {UIMessageChunk} chunk
     */
    recordChunk(answerId: string, chunk: UIMessageChunk): void;
}
/**
 * Return the fields that the backend adds to the metadata of an answer.
 * @param {{metadata?: unknown} | undefined} answer
 * @returns {{responseId?: string, responseStatus?: "streaming" | "finished" | "stopped" | "failed"}}
 */
export declare function metadataOf(answer: {
    metadata?: unknown;
} | undefined): {
    responseId?: string;
    responseStatus?: "streaming" | "finished" | "stopped" | "failed";
};
/** @param {UIMessage | undefined} answer */
export declare function isStreaming(answer: UIMessage | undefined): boolean;
/**
 * Return whether a part is a tool call that waits for a result or an approval.
 * @param {UIMessage["parts"][number]} part
 */
export declare function isPendingCall(part: UIMessage["parts"][number]): boolean;
