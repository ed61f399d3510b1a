import { Delivery } from "./delivery.js";
import type { AbstractChat, ChatStatus, UIMessage } from "ai";
import type { ConnectionState } from "../ai-sdk.js";
import type { ChatRoutes, SendOptions } from "./routes.js";
export type State = "idle" | "delayed" | "loading" | "sending" | "stopping" | "receiving" | "resuming" | "watching";
export type PendingRequest = {
    options: SendOptions;
    /**
     * The ID of its last message.
     */
    lastId: string | undefined;
    delivery: Delivery;
    failureCount: number;
    /**
     * The backend's refusal with status 409, until the page has loaded the change.
     */
    conflict?: Error;
};
export type Failure = {
    error: Error;
    /**
     * The ID of the message that the failed request would have added.
     */
    newAnswerId?: string;
    /**
     * The ID of the request's last message, if the backend has refused it.
     */
    refusedId?: string;
};
export type Callbacks = {
    showError: (error: Error) => void;
    onRetry: (error: Error) => void;
    /**
     * Evaluates `sendAutomaticallyWhen`.
     */
    shouldContinue: () => Promise<boolean>;
};
/**
 * - `idle`: The chat is not connected, and has nothing to send.
 * - `delayed`: The next load waits for a moment, usually after a failure.
 * - `loading`: The page fetches what has changed since its last load.
 * - `sending`: A request of the `Chat` is on its way.
 * - `stopping`: The user's Stop is on its way.
 * - `receiving`: The `Chat` reads a response.
 * - `resuming`: The page opens the stream of an answer that it has not received.
 * - `watching`: The page is up to date, and waits for a change.
 * @typedef {"idle" | "delayed" | "loading" | "sending" | "stopping" | "receiving" | "resuming" | "watching"} State
 */
/**
 * A request of the `Chat` that the backend has not stored yet.
 * @typedef {object} PendingRequest
 * @property {SendOptions} options
 * @property {string | undefined} lastId The ID of its last message.
 * @property {Delivery} delivery
 * @property {number} failureCount
 * @property {Error} [conflict] The backend's refusal with status 409, until the page has loaded the change.
 */
/**
 * An error that a reconnection does not resolve.
 * @typedef {object} Failure
 * @property {Error} error
 * @property {string} [newAnswerId] The ID of the message that the failed request would have added.
 * @property {string} [refusedId] The ID of the request's last message, if the backend has refused it.
 */
/**
 * @typedef {object} Callbacks
 * @property {(error: Error) => void} showError
 * @property {(error: Error) => void} onRetry
 * @property {() => Promise<boolean>} shouldContinue Evaluates `sendAutomaticallyWhen`.
 */
/** @param {ChatStatus} status */
export declare function isBusy(status: ChatStatus): status is "streaming" | "submitted";
/** The transport of one `Chat`, which also loads the changes from elsewhere. */
export declare class Synchronizer {
    #private;
    /**
     * @param {AbstractChat<UIMessage>} chat
     * @param {ChatRoutes} routes
     * @param {Callbacks} callbacks
     */
    constructor(chat: AbstractChat<UIMessage>, routes: ChatRoutes, callbacks: Callbacks);
    /** Whether the `Chat` is waiting for a chunk of its newest response. */
    get isReceiving(): boolean;
    /** Whether the last answer has ended, so that the page may send its tool answers. */
    get canContinue(): boolean;
    /**
     * Keep the chat up to date until the returned function is called.
     * @param {(state: ConnectionState) => void} [onChange]
     */
    connect(onChange?: (state: ConnectionState) => void): () => void;
    /**
     * Accept a request of the `Chat`, and return the stream of its response. It replaces the earlier response, and an
     * earlier request that has not been sent, whose messages it contains.
     * @param {SendOptions} options
     */
    submit(options: SendOptions): ReadableStream<import("ai").UIMessageChunk>;
    /**
     * Return the stream that the loop has opened for `resumeStream`. A call by the application gets none.
     * @param {AbortSignal} [signal]
     */
    takeResumedStream(signal?: AbortSignal): ReadableStream<import("ai").UIMessageChunk> | null;
    /** Stop the answer on the server, as soon as the backend can be reached. */
    stop(): void;
    /**
     * Continue after the `Chat` has ended its newest response.
     * @param {Error | undefined} error
     */
    finishResponse(error: Error | undefined): void;
}
