import { LeaseKeeper } from "../lease-keeper.js";
import type { Generate } from "../answer-writer.js";
import type { ChatBackend } from "../chats/backend.js";
import type { Chat } from "../chats/store.js";
import type { Event } from "./events.js";
/** @import { Generate } from "../answer-writer.js" */
/** @import { ChatBackend } from "../chats/backend.js" */
/** @import { Chat } from "../chats/store.js" */
/** @import { Event } from "./events.js" */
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
