import { MessageBuilder } from "./messages.js";
import type { Chat, ChatStore } from "../chats/store.js";
import type { RequestMeter } from "../chats/user-limits.js";
import type { Cluster } from "../cluster.js";
import type { LeaseKeeper } from "../lease-keeper.js";
import type { Chunk, Message } from "./messages.js";
import type { ResponseMeter } from "./progress.js";
/**
 * Store the chunks of a model call in a response's stream, and close that stream.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {{lease: LeaseKeeper, meter: RequestMeter, responseMeter: ResponseMeter}} resources
 * @param {(signal: AbortSignal) => any} generate
 */
export declare function writeResponse(cluster: Cluster, path: string, { lease, meter, responseMeter }: {
    lease: LeaseKeeper;
    meter: RequestMeter;
    responseMeter: ResponseMeter;
}, generate: (signal: AbortSignal) => any): Promise<void>;
/**
 * Stop a response for all readers, unless it has ended. Its writer notices that within about a second.
 * @param {Cluster} cluster
 * @param {string} path
 */
export declare function stopResponse(cluster: Cluster, path: string): Promise<void>;
/**
 * Read a response until it has ended. If its writer could not end it, the expiry of the lease does.
 * @param {ChatStore} store
 * @param {Chat} chat
 * @param {Message} message The message that the response extends.
 */
export declare function readToEnd(store: ChatStore, chat: Chat, message: Message): Promise<MessageBuilder>;
/**
 * Return a complete UI message stream.
 * @param {Chat} chat
 * @param {Chunk[]} chunks
 */
export declare function replayResponse(chat: Chat, chunks: Chunk[]): Response;
/**
 * Return a UI message stream that has the chunks of `replay`, and then follows a response to its end.
 * @param {{store: ChatStore, onError: (error: unknown) => void}} backend
 * @param {Chat} chat
 * @param {Message} message The message that the response extends.
 * @param {Chunk[]} replay
 */
export declare function followResponse({ store, onError }: {
    store: ChatStore;
    onError: (error: unknown) => void;
}, chat: Chat, message: Message, replay: Chunk[]): Response;
