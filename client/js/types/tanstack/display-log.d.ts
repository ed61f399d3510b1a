import type { ChatEvent, Message } from "./events.js";
export type View = {
    shownAtMs: number;
    /**
     * The latest response in it.
     */
    responseId: string;
    /**
     * The messages of the requests from this view that the backend has refused.
     */
    refusedIds: Set<string>;
};
/** @import { ChatEvent, Message } from "./events.js" */
/**
 * A version of the conversation that the page has shown.
 * @typedef {object} View
 * @property {number} shownAtMs
 * @property {string} responseId The latest response in it.
 * @property {Set<string>} refusedIds The messages of the requests from this view that the backend has refused.
 */
export declare class DisplayLog {
    #private;
    get hasHistory(): boolean;
    /** @param {string} messageId */
    has(messageId: string): boolean;
    /** @param {string} responseId */
    addView(responseId: string): void;
    /**
     * Forget the messages that an event takes off the page, so that they do not count as removed by the user.
     * @param {ChatEvent} event An event that the page is about to apply.
     */
    prepare({ type, messages }: ChatEvent): void;
    /** @param {ChatEvent} event An event that the page has applied. */
    observe({ type, messages, messageId, parentMessageId }: ChatEvent): void;
    /**
     * Record a request. Return the view from which it was made, and the messages that the user has removed.
     * @param {Message[]} messages
     * @param {string} runId TanStack AI's ID for the request, which has the time at which it collected the messages.
     */
    addRequest(messages: Message[], runId: string): {
        view: View;
        removedIds: string[];
    };
}
