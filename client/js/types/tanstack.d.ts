export { syncChatList } from "./chat-list.js";
export type ChatSummary = import("./chat-list.js").ChatSummary;
export type ChatConnection = {
    /**
     * Called by TanStack AI.
     */
    subscribe: (signal?: AbortSignal) => AsyncIterable<any>;
    /**
     * Called by
     * TanStack AI.
     */
    send: (messages: any[], data?: object, signal?: AbortSignal, run?: any) => Promise<void>;
    /**
     * Called by TanStack AI.
     */
    hydrate: (threadId: string, options?: {
        limit?: number;
    }) => Promise<any>;
    /**
     * Called by the `stop` of TanStack AI, but only in the page that sent.
     */
    cancelRun: () => Promise<void>;
    /**
     * Stops the latest response that this page has seen or requested. It retries until
     * the backend is reachable. While a question waits for another member's answer, it cancels only that wait.
     */
    stop: () => Promise<void>;
    /**
     * Takes the result of
     * `useChat`, and returns its `error` unless the chat has recovered. TanStack AI itself keeps an error until the page's
     * next request. Without such an error, an idle page gets the reason why its question is still unsent.
     */
    currentError: (chat: {
        error?: Error;
        isLoading?: boolean;
    }) => Error | undefined;
};
/**
 * @typedef {object} ChatConnection
 * @property {(signal?: AbortSignal) => AsyncIterable<any>} subscribe Called by TanStack AI.
 * @property {(messages: any[], data?: object, signal?: AbortSignal, run?: any) => Promise<void>} send Called by
 *   TanStack AI.
 * @property {(threadId: string, options?: {limit?: number}) => Promise<any>} hydrate Called by TanStack AI.
 * @property {() => Promise<void>} cancelRun Called by the `stop` of TanStack AI, but only in the page that sent.
 * @property {() => Promise<void>} stop Stops the latest response that this page has seen or requested. It retries until
 *   the backend is reachable. While a question waits for another member's answer, it cancels only that wait.
 * @property {(chat: {error?: Error, isLoading?: boolean}) => Error | undefined} currentError Takes the result of
 *   `useChat`, and returns its `error` unless the chat has recovered. TanStack AI itself keeps an error until the page's
 *   next request. Without such an error, an idle page gets the reason why its question is still unsent.
 */
/**
 * Create the `connection` of one `useChat`. It loads the chat's history, and then follows the chat's stream.
 * @param {Partial<import("./durable-streams.js").Options> & {api: string, shareId?: string, keepWaiting?: boolean}}
 *   options `api` is the backend's URL for the chat, without a query. With `shareId`, it is the handler's URL, and the
 *   page is a read-only view of that shared chat. `keepWaiting` lets a question wait for another member's answer after
 *   an unmount. `fetch` must then refuse requests after a logout, as in `useKeptChat`. The other options are those of
 *   `connect`. `fetch` and `credentials` also apply to the backend. Without `url`, the page reads through
 *   `createChatHandler`.
 * @returns {ChatConnection}
 */
export declare function chatConnection({ api, shareId, keepWaiting, ...options }: Partial<import("./durable-streams.js").Options> & {
    api: string;
    shareId?: string;
    keepWaiting?: boolean;
}): ChatConnection;
