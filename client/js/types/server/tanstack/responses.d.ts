import { LeaseKeeper } from "../lease-keeper.js";
import { ChatLog } from "./log.js";
import type { Generate } from "../answer-writer.js";
import type { ChatBackend } from "../chats/backend.js";
import type { Chat } from "../chats/store.js";
import type { Event } from "./events.js";
/**
 * Compact a chat, if that is worthwhile.
 * @param {ChatBackend} backend
 * @param {Chat} chat
 * @param {ChatLog} log
 * @param {AbortSignal} shutdownSignal Ends the delay before the trim.
 */
export declare function compactChat(backend: ChatBackend, chat: Chat, log: ChatLog, shutdownSignal: AbortSignal): Promise<void>;
/**
 * Wait until a response whose writer has returned has also ended in the store, and read its chat.
 * @param {ChatBackend} backend
 * @param {Chat} chat
 * @param {string} responseId
 */
export declare function readAfterEnd(backend: ChatBackend, chat: Chat, responseId: string): Promise<ChatLog>;
/**
 * End a response if it is in flight.
 * @param {ChatBackend} backend
 * @param {Chat} chat
 * @param {string} responseId
 * @param {Event} terminal
 */
export declare function endResponse(backend: ChatBackend, chat: Chat, responseId: string, terminal: Event): Promise<void>;
/** The writer of a response that `ChatLog.startResponse` has started. */
export declare class ResponseWriter {
    #private;
    lease: LeaseKeeper;
    hasDiscardableEvents: boolean;
    /**
     * @param {ChatBackend} backend
     * @param {Chat} chat
     * @param {string} responseId
     */
    constructor(backend: ChatBackend, chat: Chat, responseId: string);
    /** Make the expiry of the lease end the run with an error. This must precede the reply, after which a page waits. */
    prepare(): Promise<void>;
    /**
     * Store the model's events, and list the chat as generating meanwhile.
     * @param {Generate} generate
     */
    write(generate: Generate): Promise<void>;
}
