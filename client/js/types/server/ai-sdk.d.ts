export { ChatBusyError } from "./chats/members.js";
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
     * The user who has sent the request, or on whose behalf the backend answers.
     */
    user: string;
    chatId: string;
    /**
     * The ID of the last stored user message, for `completeAnswer`.
     */
    questionId: string;
    /**
     * The request's JSON, with any fields that the page has added. Do not trust it.
     */
    body: Record<string, any>;
    /**
     * The request, whose body has been read. If `recover` or `completeAnswer` has started
     * the response, there is none, and `body` is empty.
     */
    request?: Request;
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
     * request before anything is stored or stopped. To refuse the request, return the HTTP response for the page.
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
    /**
     * Whether a model stream that ends without a finish reason fails the answer.
     * The default is true. Set it to false only if your server never sends one: a truncated answer then looks complete.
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
    /**
     * Stores a user's question without answering it, and returns its ID. Call it before you
     * queue a job for `completeAnswer`. It stops the same user's answer in flight, and throws a `ChatBusyError` during
     * another member's. A repeated call with the same `messageId` and text changes nothing.
     */
    addQuestion: (chatId: string, text: string, options: {
        tenant: string;
        user: string;
        messageId?: string;
    }) => Promise<string>;
    /**
     * Brings the answer to a stored question to its end: it starts an answer that has
     * never existed, waits for one that is running, and continues one that has failed. It throws if the response fails,
     * and is safe to repeat in any process. All calls together start at most three responses for each answer. `signal`
     * ends the call, but does not stop the answer.
     */
    completeAnswer: (chatId: string, questionId: string, options: {
        tenant: string;
        user: string;
        signal?: AbortSignal;
    }) => Promise<Completion>;
};
export type Completion = {
    /**
     * `finished`
     * if the answer is complete, or waits for an approval or a client tool. `stopped` if someone has stopped it. `missing`
     * if the chat was deleted or has never had the question. `removed` if the question or its answer was removed.
     * `superseded` if another turn follows. `foreign` if the answer belongs to another user. `exhausted` if it has failed
     * and has no attempt left.
     */
    status: "finished" | "stopped" | "missing" | "removed" | "superseded" | "foreign" | "exhausted";
    /**
     * The stored answer, if the status is `finished` or `stopped`.
     */
    message?: UIMessage;
};
export type AnswerJob = {
    chatId: string;
    questionId: string;
    /**
     * The owner of the chat.
     */
    tenant: string;
    /**
     * The user on whose behalf the answer runs.
     */
    user: string;
};
export type RecoveryOptions = {
    /**
     * The number of responses that the workers may start for one answer. Progress does not
     * reset the count. The default is 5, because one rolling deployment can use several attempts.
     */
    maxAttempts?: number;
    /**
     * The interval at which the worker checks an attempt, and starts the next one if
     * it has failed. It is from 1 to 3,600. The default is 20.
     */
    retryDelaySeconds?: number;
    /**
     * Receives an answer that has failed and has no attempt left. It
     * may run more than once for an answer. By default, `onError` receives an error.
     */
    onExhausted?: (job: AnswerJob) => unknown;
};
export type RecoveryMethods = {
    /**
     * Starts a worker that continues the answers that a
     * deployment, a crash or an error interrupts. Call it once in every process; `close` stops the worker. All handlers
     * with the same `prefix` continue each other's answers, so each agent, application and environment needs its own
     * prefix. It throws if an option is invalid, or if the token lacks a scope on `answer-jobs/` or `wakes/`. Later
     * errors and outages go to `onError`, and the worker starts again.
     */
    recover: (options?: RecoveryOptions) => Promise<void>;
    /**
     * Stores a question like `addQuestion`, lets the worker answer it, and returns the question's ID
     * without waiting for the answer. It throws unless `recover` has been called. After an error of the cluster, the
     * question may still be stored and answered. While the worker runs `maxAnswers` attempts for the user, the question
     * waits for its answer.
     */
    ask: (chatId: string, text: string, options: {
        tenant: string;
        user: string;
        messageId?: string;
    }) => Promise<string>;
};
export type ChatHandler = ((request: Request) => Promise<Response>) & ChatMethods & MessageMethods & RecoveryMethods;
/**
 * Create the backend of the AI SDK's `useChat`, versions 6 and 7. Route all `GET`, `POST` and `DELETE` requests under
 * `/api/chat` to it.
 * @param {ChatOptions & AiSdkOptions} options The default `prefix` is `chats`.
 * @returns {ChatHandler}
 * @throws {TypeError} An option is invalid.
 */
export declare function createChatHandler(options: ChatOptions & AiSdkOptions): ChatHandler;
