import { OpenRuns } from "./events.js";
import type { Event } from "./events.js";
export type Part = {
    type: string;
    [field: string]: any;
};
export type Message = {
    id: string;
    role: string;
    parts: Part[];
    name?: string;
    metadata?: any;
};
export type Start = {
    /**
     * The conversation at that point.
     */
    messages: Message[];
    /**
     * The offset of the append that ends with the start event.
     */
    appendOffset?: string;
    /**
     * The page's ID for its request, or an empty string.
     */
    requestId: string;
};
export type Ending = {
    messages: Message[];
    status: "finished" | "stopped" | "failed";
};
export type Link = {
    message: Message;
    previous: Link | undefined;
    length: number;
    /**
     * The number of messages other than activities, by which a replacement names this position.
     */
    keep: number;
    /**
     * The index after the last question, or 0 if there is none.
     */
    answerStart: number;
};
export type Override = {
    /**
     * The parts of each earlier version, which no page may bring back.
     */
    withdrawnParts: Part[][];
    /**
     * The backend's version, unless it has removed the message.
     */
    replacement: Message | undefined;
};
/** The messages and responses of a chat. Messages are never modified, so a changed message is another object. */
export declare class Transcript {
    #private;
    /** @type {Message[]} */
    messages: Message[];
    /** @type {Message[]} The messages and versions that have left the conversation. Some may have returned since. */
    removed: Message[];
    /** @type {Map<string, Override>} */
    overrides: Map<string, Override>;
    /** @type {Map<string, Start>} */
    starts: Map<string, Start>;
    /** The ID of the latest response, or an empty string. */
    latestId: string;
    /** The ID of the response in flight, or an empty string. */
    activeId: string;
    /** The runs of the latest response. */
    openRuns: OpenRuns;
    /** Whether an agent has replaced its answer during the latest response. */
    hasSnapshot: boolean;
    /** The number of JSON values that count against the chat's limit. */
    valueCount: number;
    /** @param {Event[]} events */
    extend(events: Event[]): void;
    /** The text of the first user message. */
    get title(): string;
    /** The latest version of each message by its ID, including the messages that have been removed. */
    get versions(): Map<string, Message>;
    /** The messages and versions that are no longer in the conversation, oldest first. */
    get removedMessages(): Message[];
    /**
     * Return the removed versions of a message, newest first.
     * @param {string} id
     */
    findRemoved(id: string): Message[];
    /** @returns {Map<string, any>} The interrupts that wait for a page, by their IDs. */
    get interrupts(): Map<string, any>;
    /** The tool calls that wait for a page, by their IDs. */
    get pendingCalls(): Map<string, any>;
    /** @returns {string | undefined} The text with which the latest response has failed. */
    get error(): string | undefined;
    /**
     * Return the number of leading messages that a page already has, if its history is from the response `after`.
     * @param {Message[]} messages
     * @param {string} after
     */
    countUnchanged(messages: Message[], after: string): number;
    /**
     * Return the status of a response, and the messages that it has added or changed, if it has ended.
     * @param {string} responseId
     * @returns {Ending | undefined}
     */
    findAnswer(responseId: string): Ending | undefined;
}
/** @param {Message} message */
export declare function isActivity({ role }: Message): boolean;
/**
 * Return the index after the last question, or 0 if there is none.
 * @param {Message[]} messages
 */
export declare function findAnswerStart(messages: Message[]): number;
/**
 * @template {{id: string}} T
 * @param {T[]} items
 */
export declare function indexById<T extends {
    id: string;
}>(items: T[]): Map<string, T>;
/**
 * @param {Message[]} messages
 * @param {string} type
 * @returns {any[]}
 */
export declare function findParts(messages: Message[], type: string): any[];
/**
 * Return the calls without a result by their IDs. If a model reuses an ID, a result belongs to the last call.
 * @param {Message[]} messages
 * @returns {Map<string, any>}
 */
export declare function findUnansweredCalls(messages: Message[]): Map<string, any>;
