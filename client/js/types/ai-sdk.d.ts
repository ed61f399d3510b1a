export { syncChatList } from "./chat-list.js";
export { directFetch } from "./direct-fetch.js";
import type { HttpChatTransportInitOptions, UIMessage } from "ai";
export type ChatSummary = import("./chat-list.js").ChatSummary;
export type ConnectionState = "loading" | "connected" | "reconnecting" | "denied";
export type TransportOptions = Omit<HttpChatTransportInitOptions<UIMessage>, "prepareReconnectToStreamRequest">;
export type SyncOptions = {
    /**
     * The chat ID. It is required unless `shareId` is given.
     */
    id?: string;
    /**
     * Makes the chat a read-only view of a shared chat. It then ignores `id`, `onToolCall` and
     * `sendAutomaticallyWhen`.
     */
    shareId?: string;
    /**
     * Receives each failure that is being retried. By default, it is logged.
     */
    onRetry?: (error: Error) => void;
    /**
     * Lets a question wait for another member's answer after a disconnect. `fetch` must
     * then refuse requests after a logout, as in `useKeptChat`.
     */
    keepWaiting?: boolean;
};
export type Connectable = {
    /**
     * Loads the chat and keeps it up to
     * date, until the returned function is called. An answer in flight then continues on the server. `onChange` receives
     * the current state at once, and each later state.
     */
    connect: (onChange?: (state: ConnectionState) => void) => () => void;
};
/** @import { AbstractChat, ChatInit, ChatStatus, HttpChatTransportInitOptions, UIMessage } from "ai" */
/** @import { Callbacks } from "./ai-sdk/synchronizer.js" */
/** @typedef {import("./chat-list.js").ChatSummary} ChatSummary */
/**
 * The state of a chat's connection. It is `loading` until the history has arrived, and `reconnecting` after a later
 * failure. It is `denied` while the backend responds with status 401, 403 or 404, for example after a logout.
 * @typedef {"loading" | "connected" | "reconnecting" | "denied"} ConnectionState
 */
/**
 * The options of `DefaultChatTransport`. `api`, `fetch`, `headers` and `credentials` apply to all routes.
 * @typedef {Omit<HttpChatTransportInitOptions<UIMessage>, "prepareReconnectToStreamRequest">} TransportOptions
 */
/**
 * @typedef {object} SyncOptions
 * @property {string} [id] The chat ID. It is required unless `shareId` is given.
 * @property {string} [shareId] Makes the chat a read-only view of a shared chat. It then ignores `id`, `onToolCall` and
 *   `sendAutomaticallyWhen`.
 * @property {(error: Error) => void} [onRetry] Receives each failure that is being retried. By default, it is logged.
 * @property {boolean} [keepWaiting] Lets a question wait for another member's answer after a disconnect. `fetch` must
 *   then refuse requests after a logout, as in `useKeptChat`.
 */
/**
 * The method that `createChat` adds to a `Chat`.
 * @typedef {object} Connectable
 * @property {(onChange?: (state: ConnectionState) => void) => () => void} connect Loads the chat and keeps it up to
 *   date, until the returned function is called. An answer in flight then continues on the server. `onChange` receives
 *   the current state at once, and each later state.
 */
/**
 * Create a `Chat` that stays equal to the stored chat, across tabs and broken connections.
 *
 * It sends no request until `connect` is called or a message is sent, so it can be created during a render. A message
 * waits for the history, and `stop()` stops the answer on the server.
 * @template {new (init: never) => object} ChatClass
 * @param {ChatClass} Chat Your framework's class, such as `Chat` from `@ai-sdk/react`.
 * @param {Omit<ConstructorParameters<ChatClass>[0], "transport"> & TransportOptions & SyncOptions
 *   & ({id: string} | {shareId: string})} options The options of that class, with those of the transport in place of
 *   `transport`.
 * @returns {InstanceType<ChatClass> & Connectable}
 * @throws {TypeError} An argument is invalid.
 */
export declare function createChat<ChatClass extends new (init: never) => object>(Chat: ChatClass, options: Omit<ConstructorParameters<ChatClass>[0], "transport"> & TransportOptions & SyncOptions & ({
    id: string;
} | {
    shareId: string;
})): InstanceType<ChatClass> & Connectable;
