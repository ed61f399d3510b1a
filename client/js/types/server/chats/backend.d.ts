import { ChatStore } from "./store.js";
import type { ChatSummary } from "../../chat-list.js";
import type { Cluster } from "../cluster.js";
import type { MeteredChat } from "./store.js";
import type { ChatLimits, RequestMeter } from "./user-limits.js";
export type Login = string | {
    tenant: string;
    user: string | null | undefined;
} | null | undefined;
export type ChatOptions = {
    cluster: Cluster;
    /**
     * Returns who has sent a request. It is called
     * again every five seconds while the request streams another member's answer.
     */
    authenticate: (request: Request) => Login | Promise<Login>;
    /**
     * Receives the work that outlasts an HTTP response, such
     * as an answer whose page has disconnected. Pass `after` from `next/server`, or your host's `waitUntil`.
     */
    waitUntil?: (promise: Promise<unknown>) => void;
    /**
     * The names of the tools whose results a page may supply.
     */
    clientTools?: string[];
    /**
     * The origins of the file URLs that a page may supply, such as
     * `https://files.example.com`. A framework or the provider downloads these files. By default, a page can supply only
     * `data:` URLs.
     */
    fileOrigins?: string[];
    /**
     * Enables sharing, and encrypts the share IDs. It is a random string of at least 32
     * characters, and the same in every process.
     */
    shareSecret?: string;
    /**
     * A new chat expires after this long without a read or a write. By default, it never
     * does.
     */
    ttlSeconds?: number;
    /**
     * Changes the limits of each user.
     */
    limits?: ChatLimits;
    /**
     * The path under which the handler is mounted. The default is `/api/chat`.
     */
    api?: string;
    /**
     * A chat's stream is `tenants/TENANT/PREFIX/CHAT_ID`. Each handler needs its own prefix.
     */
    prefix?: string;
    /**
     * An answer fails this long after a crash of its backend. The default is 30.
     */
    leaseSeconds?: number;
    /**
     * Receives the exceptions of `generate`, and failures of the cluster.
     * The default is `console.error`. Pages get a generic text, because exceptions can contain secrets.
     */
    onError?: (error: unknown) => void;
};
export type ChatMethods = {
    /**
     * Returns a tenant's chats, starting with the
     * one that changed last.
     */
    listChats: (options: {
        tenant: string;
    }) => Promise<ChatSummary[]>;
    /**
     * Deletes a chat, if it exists. That
     * ends its answer in flight, and revokes its share ID. After an error, repeat the call.
     */
    deleteChat: (chatId: string, options: {
        tenant: string;
    }) => Promise<void>;
    /**
     * Sets the title in the
     * list of chats, of which 100 characters are kept. Later messages do not change it. An empty title restores the
     * default, which is the first user message. It throws if the chat does not exist.
     */
    setTitle: (chatId: string, title: string, options: {
        tenant: string;
    }) => Promise<void>;
    /**
     *   Replaces the TTL of a chat and its answers, including later ones. It counts from this call, and `null` keeps the
     *   chat forever. It throws if the chat does not exist. After any other error, repeat the call.
     */
    setLifetime: (chatId: string, ttlSeconds: number | null, options: {
        tenant: string;
    }) => Promise<void>;
    /**
     * Waits for the answers that this process writes,
     * and fails those that are still running after `timeoutMs` (by default 20 seconds). It ends the long polls. Later
     * polls and messages get status 503.
     */
    close: (options?: {
        timeoutMs?: number;
    }) => Promise<void>;
};
export type UserContext = {
    request: Request;
    query: URLSearchParams;
    params: Record<string, string>;
    tenant: string;
    user: string;
    meter: RequestMeter;
};
export type ChatContext = UserContext & {
    chat: MeteredChat;
};
export type Routes = Record<string, (context: ChatContext) => Promise<Response>>;
export type RouteTable = {
    pattern: string;
    expression: RegExp;
    route: Routes[string];
}[];
/**
 * The ID of the signed-in user, who is then their own tenant, or the IDs of both a tenant and a user. A tenant owns
 * chats, which all of its users share, and the limits apply to each user. Both kinds of ID share one namespace. Without
 * a user, the request gets status 401. An empty tenant is an error.
 * @typedef {string | {tenant: string, user: string | null | undefined} | null | undefined} Login
 */
/**
 * The options of every chat handler.
 * @typedef {object} ChatOptions
 * @property {Cluster} cluster
 * @property {(request: Request) => Login | Promise<Login>} authenticate Returns who has sent a request. It is called
 *   again every five seconds while the request streams another member's answer.
 * @property {(promise: Promise<unknown>) => void} [waitUntil] Receives the work that outlasts an HTTP response, such
 *   as an answer whose page has disconnected. Pass `after` from `next/server`, or your host's `waitUntil`.
 * @property {string[]} [clientTools] The names of the tools whose results a page may supply.
 * @property {string[]} [fileOrigins] The origins of the file URLs that a page may supply, such as
 *   `https://files.example.com`. A framework or the provider downloads these files. By default, a page can supply only
 *   `data:` URLs.
 * @property {string} [shareSecret] Enables sharing, and encrypts the share IDs. It is a random string of at least 32
 *   characters, and the same in every process.
 * @property {number} [ttlSeconds] A new chat expires after this long without a read or a write. By default, it never
 *   does.
 * @property {ChatLimits} [limits] Changes the limits of each user.
 * @property {string} [api] The path under which the handler is mounted. The default is `/api/chat`.
 * @property {string} [prefix] A chat's stream is `tenants/TENANT/PREFIX/CHAT_ID`. Each handler needs its own prefix.
 * @property {number} [leaseSeconds] An answer fails this long after a crash of its backend. The default is 30.
 * @property {(error: unknown) => void} [onError] Receives the exceptions of `generate`, and failures of the cluster.
 *   The default is `console.error`. Pages get a generic text, because exceptions can contain secrets.
 */
/**
 * The methods of every chat handler.
 * @typedef {object} ChatMethods
 * @property {(options: {tenant: string}) => Promise<ChatSummary[]>} listChats Returns a tenant's chats, starting with the
 *   one that changed last.
 * @property {(chatId: string, options: {tenant: string}) => Promise<void>} deleteChat Deletes a chat, if it exists. That
 *   ends its answer in flight, and revokes its share ID. After an error, repeat the call.
 * @property {(chatId: string, title: string, options: {tenant: string}) => Promise<void>} setTitle Sets the title in the
 *   list of chats, of which 100 characters are kept. Later messages do not change it. An empty title restores the
 *   default, which is the first user message. It throws if the chat does not exist.
 * @property {(chatId: string, ttlSeconds: number | null, options: {tenant: string}) => Promise<void>} setLifetime
 *   Replaces the TTL of a chat and its answers, including later ones. It counts from this call, and `null` keeps the
 *   chat forever. It throws if the chat does not exist. After any other error, repeat the call.
 * @property {(options?: {timeoutMs?: number}) => Promise<void>} close Waits for the answers that this process writes,
 *   and fails those that are still running after `timeoutMs` (by default 20 seconds). It ends the long polls. Later
 *   polls and messages get status 503.
 */
/**
 * What a route receives. `params` has the decoded segments of the path, by their names in the route's pattern.
 * @typedef {{request: Request, query: URLSearchParams, params: Record<string, string>, tenant: string,
 *   user: string, meter: RequestMeter}} UserContext
 * @typedef {UserContext & {chat: MeteredChat}} ChatContext
 */
/**
 * Routes by pattern, such as `POST /:id/stop`. A route whose pattern has `:id` receives a `ChatContext`, and the others
 * a `UserContext`. If sharing is enabled, visitors can use each `GET /:id` route under `/shared/:shareId`.
 * @typedef {Record<string, (context: ChatContext) => Promise<Response>>} Routes
 * @typedef {{pattern: string, expression: RegExp, route: Routes[string]}[]} RouteTable
 */
/** The state of one chat handler. Any process of the application can serve any request. */
export declare class ChatBackend {
    #private;
    maxAnswers: number;
    store: ChatStore;
    /** Aborted as the first step of `close`. */
    closeSignal: AbortSignal;
    prefix: string;
    clientTools: string[];
    fileOrigins: string[];
    leaseSeconds: number;
    onError: (...data: any[]) => void;
    /**
     * @param {ChatOptions & {generate: unknown}} options
     * @param {string} defaultPrefix
     * @throws {TypeError} An option is invalid.
     */
    constructor(options: ChatOptions & {
        generate: unknown;
    }, defaultPrefix: string);
    /**
     * Return a handler that serves a frontend's routes, and those for the list, sharing and deletion.
     * @param {Routes} frontendRoutes
     * @returns {((request: Request) => Promise<Response>) & ChatMethods}
     */
    createHandler(frontendRoutes: Routes): ((request: Request) => Promise<Response>) & ChatMethods;
    /**
     * Keep the process alive for work that continues after an HTTP response, and report its error.
     * @param {Promise<unknown>} work
     * @param {AbortController} [shutdown] Aborted if a shutdown cannot wait for the work any longer.
     */
    runInBackground(work: Promise<unknown>, shutdown?: AbortController): void;
    /**
     * Make a shutdown wait for work, and report its error. Unlike `waitUntil`, this also works outside a request.
     * @param {Promise<unknown>} work
     * @param {AbortController} [shutdown]
     */
    track(work: Promise<unknown>, shutdown?: AbortController): Promise<unknown>;
    /** Return a function that tells whether a shutdown has begun, either with `close` or with a signal. */
    watchShutdown(): () => boolean;
    /** Throw a `RequestError` if a shutdown has begun. */
    requireOpen(): void;
    /**
     * Return whether a request still has the login with which it has arrived.
     * @param {UserContext} context
     */
    hasSameLogin({ request, tenant, user }: UserContext): Promise<boolean>;
    /**
     * Serve a long poll.
     * @param {UserContext | ChatContext} context
     * @param {(signal: AbortSignal) => Promise<Response>} wait
     * @param {unknown} [unchanged] The body if a timeout, a disconnect or a shutdown ends the poll.
     */
    poll(context: UserContext | ChatContext, wait: (signal: AbortSignal) => Promise<Response>, unchanged?: unknown): Promise<Response>;
    /**
     * Serve a long poll that holds no request to the cluster while it waits.
     * @param {UserContext} context
     * @param {string} key The path of a chat, or the prefix of a tenant's chats.
     * @param {(signal: AbortSignal) => Promise<Response | undefined>} check Returns the HTTP response if there is news.
     *   It is called at once, and after each commit or deletion.
     * @param {unknown} [unchanged] As for `poll`.
     */
    pollIdle(context: UserContext, key: string, check: (signal: AbortSignal) => Promise<Response | undefined>, unchanged?: unknown): Promise<Response>;
}
