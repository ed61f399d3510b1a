import type { ChatStore } from "../chats/store.js";
import type { Cluster } from "../cluster.js";
import type { LeaseKeeper } from "../lease-keeper.js";
import type { Chunk, MessageBuilder } from "./messages.js";
/**
 * Store the chunks of a model call in a response's stream, and close that stream.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {LeaseKeeper} lease
 * @param {(signal: AbortSignal) => any} generate
 */
export declare function writeResponse(cluster: Cluster, path: string, lease: LeaseKeeper, generate: (signal: AbortSignal) => any): Promise<void>;
/**
 * Stop a response for all readers, unless it has ended. Its writer notices that within about a second.
 * @param {Cluster} cluster
 * @param {string} path
 */
export declare function stopResponse(cluster: Cluster, path: string): Promise<void>;
/**
 * Return a complete UI message stream.
 * @param {Chunk[]} chunks
 */
export declare function replayResponse(chunks: Chunk[]): Response;
/**
 * Return a UI message stream that has the chunks of `replay`, and then follows a response to its end.
 * @param {{store: ChatStore, onError: (error: unknown) => void}} backend
 * @param {string} path
 * @param {MessageBuilder} builder
 * @param {Chunk[]} replay
 */
export declare function followResponse({ store, onError }: {
    store: ChatStore;
    onError: (error: unknown) => void;
}, path: string, builder: MessageBuilder, replay: Chunk[]): Response;
