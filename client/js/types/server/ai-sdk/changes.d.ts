import type { Chat, ChatStore } from "../chats/store.js";
export type Tail = {
    offset: string;
    newestId: string;
    retainedIds: string[];
};
/** A record can take megabytes, so its IDs are cached. An unchanged chat without a TTL costs one HEAD request. */
export declare class ChangeChecker {
    #private;
    /** @param {ChatStore} store */
    constructor(store: ChatStore);
    /**
     * Renew a chat's TTL, and return the ID of its newest response or update. That of a missing chat is empty.
     * @param {Chat} chat
     * @param {AbortSignal} signal
     */
    readNewestId(chat: Chat, signal: AbortSignal): Promise<string>;
}
