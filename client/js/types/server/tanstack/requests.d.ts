import type { Change } from "../chats/references.js";
import type { Event } from "./events.js";
import type { Message, Transcript } from "./transcript.js";
export type Resolution = {
    interruptId: string;
    status: "resolved" | "cancelled";
    payload?: any;
    metadata?: {
        tanstack?: {
            state?: string;
        };
    };
};
export type PageRequest = {
    /**
     * Its references are to the history `after`.
     */
    change: Change<Message>;
    /**
     * The messages that the page has shown and its user has removed. Only
     * `chatConnection` sends them.
     */
    removedIds: Set<string> | undefined;
    /**
     * The latest response that the page has seen, if it names one.
     */
    lastResponseId: string | undefined;
    resume: Resolution[];
    requestId: string;
    /**
     * The `lastResponseId` of the history that the page already has.
     */
    after: string;
};
export type ResolvedRequest = PageRequest & {
    sent: Message[];
};
/**
 * @param {Record<string, any>} body
 * @returns {PageRequest}
 * @throws {RequestError} The request is invalid.
 */
export declare function parseRequest(body: Record<string, any>): PageRequest;
/**
 * Return the events that store what a page's request changes.
 * @param {Transcript} transcript
 * @param {PageRequest} request
 * @param {string[]} clientTools
 * @returns {Event[]}
 * @throws {RequestError} The request conflicts with a change that its page has not seen, or supplies a forbidden result.
 */
export declare function planRequest(transcript: Transcript, request: PageRequest, clientTools: string[]): Event[];
/**
 * Return the events with which the backend replaces the conversation, or none if nothing changes.
 * @param {Transcript} transcript
 * @param {unknown} updated
 * @returns {Event[]}
 * @throws {Error} A message is invalid.
 */
export declare function planUpdate(transcript: Transcript, updated: unknown): Event[];
/**
 * Return the new or changed user messages that the result of `planRequest` stores.
 * @param {Event[]} events
 * @returns {Message[]}
 */
export declare function findNewMessages(events: Event[]): Message[];
