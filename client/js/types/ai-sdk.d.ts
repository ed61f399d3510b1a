export { syncChatList } from "./chat-list.js";
export { directFetch } from "./direct-fetch.js";
export type ChatSummary = import("./chat-list.js").ChatSummary;
export type Chat = {
    id: string;
    status: string;
    error?: Error;
    messages: any[];
    generateId: () => string;
    sendMessage: (message?: any, options?: any) => Promise<void>;
    regenerate: (options?: any) => Promise<void>;
    resumeStream: () => Promise<void>;
    stop: () => Promise<void>;
};
export type SyncOptions = {
    /**
     * The base URL of the backend's routes. The default is `/api/chat`.
     */
    api?: string;
    /**
     * Sends the requests, for example with extra headers.
     */
    fetch?: typeof fetch;
    /**
     * Receives each failure that is being retried. By
     * default, it is logged. If the backend has responded, the error has its `status`, such as 401 after a logout.
     */
    onRetry?: (error: Error & {
        status?: number;
    }) => void;
};
/**
 * The members of the AI SDK's `Chat` that `syncChat` uses.
 * @typedef {object} Chat
 * @property {string} id
 * @property {string} status
 * @property {Error} [error]
 * @property {any[]} messages
 * @property {() => string} generateId
 * @property {(message?: any, options?: any) => Promise<void>} sendMessage
 * @property {(options?: any) => Promise<void>} regenerate
 * @property {() => Promise<void>} resumeStream
 * @property {() => Promise<void>} stop
 */
/**
 * @typedef {object} SyncOptions
 * @property {string} [api] The base URL of the backend's routes. The default is `/api/chat`.
 * @property {typeof fetch} [fetch] Sends the requests, for example with extra headers.
 * @property {(error: Error & {status?: number}) => void} [onRetry] Receives each failure that is being retried. By
 *   default, it is logged. If the backend has responded, the error has its `status`, such as 401 after a logout.
 */
/**
 * Load a chat, and keep it up to date with other tabs and across broken connections.
 *
 * Meanwhile, `chat.stop()` stops the response on the server, and the server rejects a request that would remove a
 * message that this page has not shown. A change through `setMessages` stays until the next request stores it, or until
 * the chat changes elsewhere.
 * @param {Chat} chat
 * @param {SyncOptions} [options]
 * @returns {() => void} A function that ends the synchronization. It disconnects the page from a response in flight,
 *   which continues on the server.
 */
export declare function syncChat(chat: Chat, { api, fetch, onRetry }?: SyncOptions): () => void;
