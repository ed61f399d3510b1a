import type { ChatSummary } from "../../chat-list.js";
import type { ListedStream } from "../../connection/listing.js";
import type { Cluster } from "../cluster.js";
import type { RequestMeter } from "./user-limits.js";
export declare const MAX_TTL_SECONDS = 315000000;
export declare const MARKER_PREFIX = "share/";
export type Chat = {
    /**
     * The owner.
     */
    tenant: string;
    id: string;
    /**
     * The path of the chat's own stream.
     */
    path: string;
    /**
     * Whether the request is from a visitor with a share ID.
     */
    isShared: boolean;
    /**
     * The page's request, to which reads are charged. The backend's own calls have none.
     */
    meter?: RequestMeter;
};
export type MeteredChat = Chat & {
    meter: RequestMeter;
};
export type Share = {
    chat: Chat;
    /**
     * The random `shareNonce` in the chat's metadata. A recreated chat gets another one.
     */
    nonce: string;
    /**
     * The metadata version of the marker. A recreated marker gets another one.
     */
    version: string;
};
export type Page = {
    items: any[];
    nextOffset: string;
    sizeBytes: number;
    isClosed: boolean;
    isUpToDate: boolean;
};
/**
 * @typedef {object} Chat
 * @property {string} tenant The owner.
 * @property {string} id
 * @property {string} path The path of the chat's own stream.
 * @property {boolean} isShared Whether the request is from a visitor with a share ID.
 * @property {RequestMeter} [meter] The page's request, to which reads are charged. The backend's own calls have none.
 */
/** @typedef {Chat & {meter: RequestMeter}} MeteredChat */
/**
 * The permission for visitors to read a chat, from its creation until its revocation.
 * @typedef {object} Share
 * @property {Chat} chat
 * @property {string} nonce The random `shareNonce` in the chat's metadata. A recreated chat gets another one.
 * @property {string} version The metadata version of the marker. A recreated marker gets another one.
 */
/**
 * One stream page, which is the result of one read.
 * @typedef {{items: any[], nextOffset: string, sizeBytes: number, isClosed: boolean, isUpToDate: boolean}} Page
 */
/** Return 32 random hexadecimal digits. */
export declare function createId(): string;
/** The chats of all tenants, for one frontend. */
export declare class ChatStore {
    #private;
    cluster: Cluster;
    /**
     * @param {Cluster} cluster
     * @param {string} prefix
     * @param {number} [ttlSeconds]
     */
    constructor(cluster: Cluster, prefix: string, ttlSeconds?: number);
    /**
     * Return the tail and the TTL of a chat. The TTL can differ from the option, which applies only to new chats.
     * @param {Chat} chat
     * @param {AbortSignal} [signal] As for `read`.
     */
    describe(chat: Chat, signal?: AbortSignal): Promise<{
        nextOffset: string;
        ttlSeconds: number | undefined;
    }>;
    /**
     * Return a tenant's chat, which need not exist. This sends no request.
     * @param {string} tenant
     * @param {unknown} id
     * @returns {Chat}
     * @throws {RequestError} The ID is invalid.
     */
    open(tenant: string, id: unknown): Chat;
    /**
     * Return the prefix of all streams of a tenant's chats.
     * @param {string} tenant
     */
    prefixOf(tenant: string): string;
    /**
     * Create a chat's own stream unless it exists.
     * @param {Chat} chat
     * @param {string} title
     */
    create(chat: Chat, title: string): Promise<void>;
    /**
     * Create a stream under an existing chat. The chat is generating until that stream is closed.
     * @param {Chat} chat
     * @param {string} name
     * @param {{leaseSeconds: number, initial?: unknown[], final?: unknown[]}} options The stream starts with the messages
     *   `initial`, and the expiry of its lease appends `final`.
     */
    createChild(chat: Chat, name: string, { leaseSeconds, initial, final }: {
        leaseSeconds: number;
        initial?: unknown[];
        final?: unknown[];
    }): Promise<void>;
    /**
     * Replace or remove the TTL of one stream.
     * @param {string} path
     * @param {number | undefined} ttlSeconds
     * @param {number} [timeoutMs]
     */
    setTtl(path: string, ttlSeconds: number | undefined, timeoutMs?: number): Promise<void>;
    /**
     * Like `setTtl`, but return false if the cluster cannot change lifetimes yet. No chat has been kept then.
     * @param {string} path
     * @param {number | undefined} ttlSeconds
     */
    setTtlIfSupported(path: string, ttlSeconds: number | undefined): Promise<boolean>;
    /**
     * Read one stream page of JSON messages.
     * @param {Chat} chat
     * @param {string} path The chat's own stream, or one under it.
     * @param {Record<string, string>} query
     * @param {AbortSignal} [signal] If it is given, the read is retried until it is aborted.
     * @returns {Promise<Page>}
     */
    read(chat: Chat, path: string, query: Record<string, string>, signal?: AbortSignal): Promise<Page>;
    /**
     * Yield stream pages of JSON messages up to the tail.
     * @param {Chat} chat
     * @param {string} path
     * @param {string} [offset]
     * @param {AbortSignal} [signal]
     */
    readPages(chat: Chat, path: string, offset?: string, signal?: AbortSignal): AsyncGenerator<Page, void, unknown>;
    /**
     * Yield stream pages until the stream is closed, with one live read that resumes after outages.
     * @param {Chat} chat
     * @param {string} path
     * @param {string} offset
     * @param {AbortSignal} signal
     * @returns {AsyncGenerator<Pick<Page, "items" | "nextOffset">, void, void>}
     * @throws {ReadError} The stream or the offset no longer exists.
     */
    follow(chat: Chat, path: string, offset: string, signal: AbortSignal): AsyncGenerator<Pick<Page, "items" | "nextOffset">, void, void>;
    /**
     * Store a chat's title. Call this after each change: an append does not wake the idle polls, but new metadata does.
     * @param {Chat} chat
     * @param {string} text The text of the chat's first user message.
     */
    setTitle(chat: Chat, text: string): Promise<void>;
    /**
     * Store the application's title for a chat, which takes precedence unless it is empty.
     * @param {Chat} chat
     * @param {string} title
     */
    setCustomTitle(chat: Chat, title: string): Promise<void>;
    /**
     * Return a chat's share, and create it if necessary.
     * @param {Chat} chat
     * @returns {Promise<Share>}
     */
    share(chat: Chat): Promise<Share>;
    /**
     * Revoke a chat's share, if it has one.
     * @param {Chat} chat
     */
    unshare(chat: Chat): Promise<void>;
    /**
     * Return whether both the marker and the chat of a share still exist.
     * @param {Share} share
     */
    isShareActive({ chat, nonce, version }: Share): Promise<boolean>;
    /**
     * Delete all streams of a chat, which also ends its response in flight.
     * @param {Chat} chat
     */
    delete(chat: Chat): Promise<void>;
    /**
     * Return the chats of a tenant that have messages, starting with the one that changed last.
     * @param {string} tenant
     * @returns {Promise<(ChatSummary & {share?: Share})[]>}
     */
    list(tenant: string): Promise<(ChatSummary & {
        share?: Share;
    })[]>;
    /**
     * @param {string} prefix
     * @param {Record<string, string>} [headers]
     * @returns {Promise<ListedStream[]>}
     */
    listStreams(prefix: string, headers?: Record<string, string>): Promise<ListedStream[]>;
}
/** @param {number} ttlSeconds */
export declare function isValidTtl(ttlSeconds: number): boolean;
/**
 * Return the TTL of a stream that must not expire before its chat.
 * @param {number | undefined} chatTtlSeconds
 */
export declare function childTtlSeconds(chatTtlSeconds: number | undefined): number | undefined;
/**
 * Return the path of a stream under a chat.
 * @param {Chat} chat
 * @param {string} name
 */
export declare function childPath(chat: Chat, name: string): string;
/**
 * Return the SHA-256 hash of a text, in hexadecimal.
 * @param {string} text
 */
export declare function digest(text: string): Promise<string>;
