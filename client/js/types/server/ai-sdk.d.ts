import type { UIMessage, UIMessageChunk } from "ai";
export type ChatOptions = import("./chats/backend.js").ChatOptions;
export type ChatLimits = import("./chats/user-limits.js").ChatLimits;
export type Login = import("./chats/backend.js").Login;
export type ChatMethods = import("./chats/backend.js").ChatMethods;
export type ChatSummary = import("../chat-list.js").ChatSummary;
export type GenerateContext = {
    /**
     * The stored conversation, for `convertToModelMessages`.
     */
    messages: UIMessage[];
    /**
     * Pass it to the model call as `abortSignal`, so that a stop cancels the call. A
     * disconnect of the page does not abort it.
     */
    signal: AbortSignal;
    /**
     * The owner of the chat.
     */
    tenant: string;
    /**
     * The user who has sent the request.
     */
    user: string;
    chatId: string;
    /**
     * The request's JSON, with any fields that the page has added. Do not trust it.
     */
    body: Record<string, any>;
    /**
     * The request, whose body has been read.
     */
    request: Request;
};
export type BeforeSendContext = {
    /**
     * The user messages that are new or changed. A regeneration has none.
     */
    newMessages: UIMessage[];
    /**
     * The owner of the chat.
     */
    tenant: string;
    /**
     * The user who has sent the request.
     */
    user: string;
    chatId: string;
    /**
     * The request's JSON. Do not trust it.
     */
    body: Record<string, unknown>;
    /**
     * The request, whose body has been read.
     */
    request: Request;
};
export type FinishContext = {
    /**
     * The stored assistant message. After a continuation, it includes the earlier parts.
     */
    message: UIMessage;
    responseId: string;
    status: "finished" | "stopped" | "failed";
    /**
     * The owner of the chat.
     */
    tenant: string;
    /**
     * The user who has sent the request.
     */
    user: string;
    chatId: string;
};
export type UIMessageChunks = AsyncIterable<UIMessageChunk> | ReadableStream<UIMessageChunk>;
export type AiSdkOptions = {
    /**
     * Calls the model, and
     * returns a stream such as `streamText(...).toUIMessageStream()`.
     */
    generate: (context: GenerateContext) => UIMessageChunks | Promise<UIMessageChunks>;
    /**
     * Checks each valid
     * request before anything is stored or stopped. To refuse the request, return the response for the page.
     */
    beforeSend?: (context: BeforeSendContext) => Response | void | Promise<Response | void>;
    /**
     * Receives the stored message when an answer has ended. It
     * is not called if this process crashes or the chat is deleted first. `onError` receives its exception.
     */
    onFinish?: (context: FinishContext) => unknown;
    /**
     * The stream root at which pages with `directFetch` read answers from the cluster.
     */
    readUrl?: string | URL;
};
export type MessageMethods = {
    /**
     * Returns the conversation,
     * including the stored part of an answer in flight.
     */
    messages: (chatId: string, options: {
        tenant: string;
    }) => Promise<UIMessage[]>;
    /**
     * Returns the messages
     * and versions that a page or the backend has removed or replaced.
     */
    removedMessages: (chatId: string, options: {
        tenant: string;
    }) => Promise<UIMessage[]>;
    /**
     * Replaces the conversation atomically with the result of `update`, which is called
     * again if the chat changes meanwhile. A change stops the answer in flight.
     */
    updateMessages: (chatId: string, update: (messages: UIMessage[]) => UIMessage[], options: {
        tenant: string;
    }) => Promise<void>;
};
export type ChatHandler = ((request: Request) => Promise<Response>) & ChatMethods & MessageMethods;
/** @import { UIMessage, UIMessageChunk } from "ai" */
/** @import { Chunk, Message } from "./ai-sdk/messages.js" */
/** @import { ChatContext, UserContext } from "./chats/backend.js" */
/** @import { Chat } from "./chats/store.js" */
/** @import { LeaseKeeper } from "./lease-keeper.js" */
/** @typedef {import("./chats/backend.js").ChatOptions} ChatOptions */
/** @typedef {import("./chats/user-limits.js").ChatLimits} ChatLimits */
/** @typedef {import("./chats/backend.js").Login} Login */
/** @typedef {import("./chats/backend.js").ChatMethods} ChatMethods */
/** @typedef {import("../chat-list.js").ChatSummary} ChatSummary */
/**
 * What `generate` receives.
 * @typedef {object} GenerateContext
 * @property {UIMessage[]} messages The stored conversation, for `convertToModelMessages`.
 * @property {AbortSignal} signal Pass it to the model call as `abortSignal`, so that a stop cancels the call. A
 *   disconnect of the page does not abort it.
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user who has sent the request.
 * @property {string} chatId
 * @property {Record<string, any>} body The request's JSON, with any fields that the page has added. Do not trust it.
 * @property {Request} request The request, whose body has been read.
 */
/**
 * What `beforeSend` receives.
 * @typedef {object} BeforeSendContext
 * @property {UIMessage[]} newMessages The user messages that are new or changed. A regeneration has none.
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user who has sent the request.
 * @property {string} chatId
 * @property {Record<string, unknown>} body The request's JSON. Do not trust it.
 * @property {Request} request The request, whose body has been read.
 */
/**
 * What `onFinish` receives.
 * @typedef {object} FinishContext
 * @property {UIMessage} message The stored assistant message. After a continuation, it includes the earlier parts.
 * @property {string} responseId
 * @property {"finished" | "stopped" | "failed"} status
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user who has sent the request.
 * @property {string} chatId
 */
/** @typedef {AsyncIterable<UIMessageChunk> | ReadableStream<UIMessageChunk>} UIMessageChunks */
/**
 * The options that only the handler for the AI SDK has.
 * @typedef {object} AiSdkOptions
 * @property {(context: GenerateContext) => UIMessageChunks | Promise<UIMessageChunks>} generate Calls the model, and
 *   returns a stream such as `streamText(...).toUIMessageStream()`.
 * @property {(context: BeforeSendContext) => Response | void | Promise<Response | void>} [beforeSend] Checks each valid
 *   request before anything is stored or stopped. To refuse the request, return the response for the page.
 * @property {(context: FinishContext) => unknown} [onFinish] Receives the stored message when an answer has ended. It
 *   is not called if this process crashes or the chat is deleted first. `onError` receives its exception.
 * @property {string | URL} [readUrl] The stream root at which pages with `directFetch` read answers from the cluster.
 */
/**
 * The methods with which the backend's own code reads and changes a chat.
 * @typedef {object} MessageMethods
 * @property {(chatId: string, options: {tenant: string}) => Promise<UIMessage[]>} messages Returns the conversation,
 *   including the stored part of an answer in flight.
 * @property {(chatId: string, options: {tenant: string}) => Promise<UIMessage[]>} removedMessages Returns the messages
 *   and versions that a page or the backend has removed or replaced.
 * @property {(chatId: string, update: (messages: UIMessage[]) => UIMessage[], options: {tenant: string}) =>
 *   Promise<void>} updateMessages Replaces the conversation atomically with the result of `update`, which is called
 *   again if the chat changes meanwhile. A change stops the answer in flight.
 */
/** @typedef {((request: Request) => Promise<Response>) & ChatMethods & MessageMethods} ChatHandler */
/**
 * Create the backend of the AI SDK's `useChat`, versions 6 and 7. Route all `GET`, `POST` and `DELETE` requests under
 * `/api/chat` to it.
 * @param {ChatOptions & AiSdkOptions} options The default `prefix` is `chats`.
 * @returns {ChatHandler}
 * @throws {TypeError} An option is invalid.
 */
export declare function createChatHandler(options: ChatOptions & AiSdkOptions): ChatHandler;
