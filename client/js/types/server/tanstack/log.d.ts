import { Transcript } from "./transcript.js";
import type { ChatBackend } from "../chats/backend.js";
import type { Chat } from "../chats/store.js";
import type { Event } from "./events.js";
import type { Message } from "./transcript.js";
/**
 * @param {string} responseId
 * @param {number} [epoch]
 */
export declare function producerHeaders(responseId: string, epoch?: number): {
    "Producer-Id": string;
    "Producer-Epoch": string;
};
/** The events of a chat up to the offset `tail`, and the writes that depend on them. */
export declare class ChatLog {
    #private;
    transcript: Transcript;
    tail: string;
    /**
     * @param {ChatBackend} backend
     * @param {Chat} chat
     */
    constructor(backend: ChatBackend, chat: Chat);
    /**
     * Read a chat. A missing one is empty.
     * @param {ChatBackend} backend
     * @param {Chat} chat
     * @returns {Promise<ChatLog>}
     */
    static read(backend: ChatBackend, chat: Chat): Promise<ChatLog>;
    /**
     * Read a chat, and create it if it is missing.
     * @param {ChatBackend} backend
     * @param {Chat} chat
     */
    static open(backend: ChatBackend, chat: Chat): Promise<ChatLog>;
    createIfMissing(): Promise<void>;
    get needsCompaction(): boolean;
    /**
     * Append a copy of the retained events if that is worthwhile, and if the chat is idle and unchanged.
     * @returns {Promise<string | undefined>} The offset of the copy, before which the stream can be trimmed.
     */
    compact(): Promise<string | undefined>;
    /**
     * Return the initial state of a page. The page must replay a response that is in flight or waits for it, in order to
     * execute its tools or to ask for approval.
     * @param {string} after The `lastResponseId` of the history that the page already has.
     */
    history(after: string): Promise<{
        offset: string;
        isPending: boolean;
        error: string | undefined;
        keep: number;
        messages: Message[];
        path: string;
        lastResponseId: string;
        responseId: string;
        requestIds: string[];
    } | {
        offset: string;
        isPending: boolean;
        keep: number;
        messages: Message[];
        path: string;
        lastResponseId: string;
        responseId: string;
        requestIds: string[];
    }>;
    /**
     * Return the state from which a page replays a response.
     * @param {string} responseId
     * @param {string} after
     */
    historyBefore(responseId: string, after: string): Promise<{
        events: Event[];
        offset: string;
        isPending: boolean;
        keep: number;
        messages: Message[];
        path: string;
        lastResponseId: string;
        responseId: string;
        requestIds: string[];
    } | {
        offset: string;
        isPending: boolean;
        keep: number;
        messages: Message[];
        path: string;
        lastResponseId: string;
        responseId: string;
        requestIds: string[];
    }>;
    /** @param {string} responseId */
    findStart(responseId: string): import("./transcript.js").Start;
    /**
     * Store a page's request and start a response, whose producer then holds a lease and has used sequence number 0.
     * @param {string} responseId
     * @param {string} requestId
     * @param {() => Promise<Event[]>} plan
     * @returns {Promise<string>} The ID of the previous response.
     */
    startResponse(responseId: string, requestId: string, plan: () => Promise<Event[]>): Promise<string>;
    /**
     * Store an update by the backend, unless it is empty. Its empty response makes a page stale until it has read it.
     * @param {string} updateId
     * @param {() => Event[]} plan
     */
    update(updateId: string, plan: () => Event[]): Promise<void>;
    /** Store the title, which also wakes the idle polls. Call this after each change. */
    updateTitle(): Promise<void>;
    /**
     * End a response if it is in flight, regardless of which process writes it.
     * @param {string} responseId
     * @param {Event} terminal
     */
    endResponse(responseId: string, terminal: Event): Promise<void>;
}
