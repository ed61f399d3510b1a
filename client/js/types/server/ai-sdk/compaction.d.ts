import type { Chat, ChatStore } from "../chats/store.js";
import type { MessageBuilder } from "./messages.js";
/** @import { Chat, ChatStore } from "../chats/store.js" */
/** @import { MessageBuilder } from "./messages.js" */
/** The minimum retention of a response after its end, because pages may still be reading it. */
export declare const READ_GRACE_MS = 60000;
/**
 * Try to compact a response. Every reader that reaches its end calls this, because the writer may have crashed. The
 * append is conditional, so the first reader wins. If the cluster rejects it, the response's stream remains in use.
 * @param {ChatStore} store
 * @param {Chat} chat
 * @param {MessageBuilder} builder It has read the response from its start.
 */
export declare function compactResponse({ cluster }: ChatStore, chat: Chat, builder: MessageBuilder): Promise<void>;
