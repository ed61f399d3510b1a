export type ChatSummary = {
    id: string;
    /**
     * The first 100 characters of the chat's first user message.
     */
    title: string;
    /**
     * Whether an answer is in flight. It also becomes false after a crash of the backend.
     */
    isGenerating: boolean;
    /**
     * The time of the last change, in Unix milliseconds. During an answer, it is the time of
     * its start.
     */
    updatedAtMs: number;
    /**
     * The ID with which anyone can read the chat, if it is shared.
     */
    shareId?: string;
};
/**
 * An entry of a user's chat list.
 * @typedef {object} ChatSummary
 * @property {string} id
 * @property {string} title The first 100 characters of the chat's first user message.
 * @property {boolean} isGenerating Whether an answer is in flight. It also becomes false after a crash of the backend.
 * @property {number} updatedAtMs The time of the last change, in Unix milliseconds. During an answer, it is the time of
 *   its start.
 * @property {string} [shareId] The ID with which anyone can read the chat, if it is shared.
 */
/**
 * Load the signed-in user's chats, and report them again after each change and after the end of each failure.
 *
 * It pauses while the tab is hidden, because a browser opens only six connections to a host over HTTP/1.1.
 * @param {(chats: ChatSummary[]) => void} onChange Receives all chats, starting with the one that changed last. While
 *   the user is logged out, the list is empty.
 * @param {{api?: string, fetch?: typeof globalThis.fetch, onRetry?: (error: Error & {status?: number}) => void}} [options]
 *   `api` is the URL of the chat handler, by default `/api/chat`. `fetch` sends the requests. `onRetry` receives each
 *   failure that is being retried, with the `status` of the response if there was one. By default, it is logged.
 * @returns {() => void} A function that ends the synchronization.
 */
export declare function syncChatList(onChange: (chats: ChatSummary[]) => void, { api, fetch, onRetry }?: {
    api?: string;
    fetch?: typeof globalThis.fetch;
    onRetry?: (error: Error & {
        status?: number;
    }) => void;
}): () => void;
