import type { ChatStore, MeteredChat } from "../chats/store.js";
import type { Event } from "./events.js";
export type EventPage = {
    events: Event[];
    nextOffset: string;
};
/**
 * Read a chat's events up to its tail.
 * @param {ChatStore} store
 * @param {MeteredChat} chat
 * @param {string} offset
 * @param {AbortSignal} signal
 * @returns {Promise<EventPage>}
 */
export declare function readEvents(store: ChatStore, chat: MeteredChat, offset: string, signal: AbortSignal): Promise<EventPage>;
/** The live reads of one handler. */
export declare class LiveTails {
    #private;
    /** @param {ChatStore} store */
    constructor(store: ChatStore);
    /**
     * Wait for the events after an offset.
     * @param {MeteredChat} chat
     * @param {string} offset
     * @param {AbortSignal} signal
     * @returns {Promise<EventPage>}
     */
    read(chat: MeteredChat, offset: string, signal: AbortSignal): Promise<EventPage>;
}
