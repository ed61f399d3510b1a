import type { RunAgentResumeItem, StreamChunk, UIMessage } from "@tanstack/ai";
export type ChatOptions = import("./chats/backend.js").ChatOptions;
export type ChatLimits = import("./chats/user-limits.js").ChatLimits;
export type Login = import("./chats/backend.js").Login;
export type ChatMethods = import("./chats/backend.js").ChatMethods;
export type ChatSummary = import("../chat-list.js").ChatSummary;
export type ChatParams = {
    /**
     * The stored conversation.
     */
    messages: UIMessage[];
    /**
     * The chat ID.
     */
    threadId: string;
    /**
     * The response ID.
     */
    runId: string;
    /**
     * Aborted by a stop, but not by a disconnect of the page.
     */
    abortController: AbortController;
    /**
     * The page's answers to interrupts, such as approvals.
     */
    resume?: RunAgentResumeItem[];
    /**
     * The response that has raised those interrupts.
     */
    parentRunId?: string;
};
export type GenerateContext = {
    /**
     * Pass all of them to `chat()`.
     */
    params: ChatParams;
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
     * The request's JSON. `data` has the page's `forwardedProps`, and `tools` its tool
     * definitions. Do not trust it.
     */
    body: Record<string, any>;
    /**
     * The request, whose body has been read.
     */
    request: Request;
};
export type SendContext = {
    /**
     * The new or changed user messages. A regeneration or a continuation has none.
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
    body: GenerateContext["body"];
    /**
     * The request, whose body has been read.
     */
    request: Request;
};
export type FinishContext = {
    /**
     * The stored messages that the response has added or changed.
     */
    messages: UIMessage[];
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
export type TanStackOptions = {
    /**
     *   Calls the model, and returns a stream such as `chat({ ...params, adapter })`.
     */
    generate: (context: GenerateContext) => AsyncIterable<StreamChunk> | Promise<AsyncIterable<StreamChunk>>;
    /**
     * Checks a page's request
     * before anything is created, stopped or stored. A returned `Response` refuses the request, and goes to the page.
     */
    beforeSend?: (context: SendContext) => Response | void | Promise<Response | void>;
    /**
     * Is called once, after an answer has ended in the store. It
     * is not called if the process crashes or the chat is deleted. `onError` receives its exception.
     */
    onFinish?: (context: FinishContext) => unknown;
    /**
     * Whether a run that ends without `RUN_FINISHED` fails the answer, unless
     * `params.abortController` is aborted. The default is true. With false, such an answer counts as stopped.
     */
    requireFinishReason?: boolean;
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
     * Returns the messages and
     * versions that a page or the backend has removed or replaced.
     */
    removedMessages: (chatId: string, options: {
        tenant: string;
    }) => Promise<UIMessage[]>;
    /**
     * Replaces the conversation atomically with the result of `update`, which is called again if the chat
     * changes meanwhile. A change stops the answer in flight.
     */
    updateMessages: (chatId: string, update: (messages: UIMessage[]) => UIMessage[], options: {
        tenant: string;
    }) => Promise<void>;
};
export type ChatHandler = ((request: Request) => Promise<Response>) & ChatMethods & MessageMethods;
/** @typedef {import("./chats/backend.js").ChatOptions} ChatOptions */
/** @typedef {import("./chats/user-limits.js").ChatLimits} ChatLimits */
/** @typedef {import("./chats/backend.js").Login} Login */
/** @typedef {import("./chats/backend.js").ChatMethods} ChatMethods */
/** @typedef {import("../chat-list.js").ChatSummary} ChatSummary */
/**
 * The options of `chat()` that belong to one response.
 * @typedef {object} ChatParams
 * @property {UIMessage[]} messages The stored conversation.
 * @property {string} threadId The chat ID.
 * @property {string} runId The response ID.
 * @property {AbortController} abortController Aborted by a stop, but not by a disconnect of the page.
 * @property {RunAgentResumeItem[]} [resume] The page's answers to interrupts, such as approvals.
 * @property {string} [parentRunId] The response that has raised those interrupts.
 */
/**
 * What `generate` receives.
 * @typedef {object} GenerateContext
 * @property {ChatParams} params Pass all of them to `chat()`.
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user who has sent the request.
 * @property {string} chatId
 * @property {Record<string, any>} body The request's JSON. `data` has the page's `forwardedProps`, and `tools` its tool
 *   definitions. Do not trust it.
 * @property {Request} request The request, whose body has been read.
 */
/**
 * What `beforeSend` receives.
 * @typedef {object} SendContext
 * @property {UIMessage[]} newMessages The new or changed user messages. A regeneration or a continuation has none.
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user who has sent the request.
 * @property {string} chatId
 * @property {GenerateContext["body"]} body The request's JSON. Do not trust it.
 * @property {Request} request The request, whose body has been read.
 */
/**
 * What `onFinish` receives.
 * @typedef {object} FinishContext
 * @property {UIMessage[]} messages The stored messages that the response has added or changed.
 * @property {string} responseId
 * @property {"finished" | "stopped" | "failed"} status
 * @property {string} tenant The owner of the chat.
 * @property {string} user The user who has sent the request.
 * @property {string} chatId
 */
/**
 * The options that only the handler for TanStack AI has.
 * @typedef {object} TanStackOptions
 * @property {(context: GenerateContext) => AsyncIterable<StreamChunk> | Promise<AsyncIterable<StreamChunk>>} generate
 *   Calls the model, and returns a stream such as `chat({ ...params, adapter })`.
 * @property {(context: SendContext) => Response | void | Promise<Response | void>} [beforeSend] Checks a page's request
 *   before anything is created, stopped or stored. A returned `Response` refuses the request, and goes to the page.
 * @property {(context: FinishContext) => unknown} [onFinish] Is called once, after an answer has ended in the store. It
 *   is not called if the process crashes or the chat is deleted. `onError` receives its exception.
 * @property {boolean} [requireFinishReason] Whether a run that ends without `RUN_FINISHED` fails the answer, unless
 *   `params.abortController` is aborted. The default is true. With false, such an answer counts as stopped.
 */
/**
 * The methods with which the backend's own code reads and changes a chat.
 * @typedef {object} MessageMethods
 * @property {(chatId: string, options: {tenant: string}) => Promise<UIMessage[]>} messages Returns the conversation,
 *   including the stored part of an answer in flight.
 * @property {(chatId: string, options: {tenant: string}) => Promise<UIMessage[]>} removedMessages Returns the messages and
 *   versions that a page or the backend has removed or replaced.
 * @property {(chatId: string, update: (messages: UIMessage[]) => UIMessage[], options: {tenant: string}) => Promise<void>}
 *   updateMessages Replaces the conversation atomically with the result of `update`, which is called again if the chat
 *   changes meanwhile. A change stops the answer in flight.
 */
/** @typedef {((request: Request) => Promise<Response>) & ChatMethods & MessageMethods} ChatHandler */
/**
 * Create the backend of `chatConnection`, for TanStack AI 1.x. Route all `GET`, `POST` and `DELETE` requests under
 * `/api/chat` to it.
 * @param {ChatOptions & TanStackOptions} options The default `prefix` is `sessions`.
 * @returns {ChatHandler}
 * @throws {TypeError} An option is invalid.
 */
export declare function createChatHandler(options: ChatOptions & TanStackOptions): ChatHandler;
