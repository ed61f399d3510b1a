import type { ChatEvent, Message } from "./events.js";
export type ErrorState = {
    kind: "none" | "outdated" | "subscription" | "request";
} | {
    kind: "answer";
    responseId: string;
};
/** @import { ChatEvent, Message } from "./events.js" */
/**
 * What the client's `error` reports. No event clears it, so it can only become outdated.
 * @typedef {{kind: "none" | "outdated" | "subscription" | "request"} | {kind: "answer", responseId: string}} ErrorState
 */
export declare class ClientState {
    #private;
    /** The ID that TanStack AI has given to the page's latest request. */
    requestId: string;
    /** @type {ErrorState} */
    error: ErrorState;
    /**
     * Return whether the chat has recovered from the client's error.
     * @param {Error} error
     */
    isOutdated(error: Error): boolean;
    get isRunning(): boolean;
    /** @param {string} requestId */
    startRequest(requestId: string): void;
    /** @param {ChatEvent} event */
    observe({ type, runId, messageId, role, message }: ChatEvent): void;
    /**
     * Mark the error as outdated, unless it reports the latest response or a request that has not been stored.
     * @param {string} responseId The chat's latest response.
     * @param {(string | undefined)[]} storedRequestIds
     */
    reviewError(responseId: string, storedRequestIds: (string | undefined)[]): void;
    /**
     * @param {Message[]} messages
     * @returns {Generator<ChatEvent>}
     */
    replaceMessages(messages: Message[]): Generator<ChatEvent>;
    /**
     * Set the error and the status that a page has after it has watched an answer fail.
     * @param {string} message
     * @param {Message[]} messages The messages that the page shows.
     */
    reportFailure(message: string, messages: Message[]): Generator<ChatEvent, void, any>;
    /** End the active runs, but not the page's request. */
    abandon(): {
        type: string;
        finishReason: string;
        outcome: undefined;
        runId: string | undefined;
    }[];
    /** End the active runs and the page's request, and withdraw pending approvals by replacing them with an empty list. */
    reset(): Generator<ChatEvent | {
        type: string;
        finishReason: string;
        outcome: undefined;
        runId: string | undefined;
    }, void, unknown>;
}
