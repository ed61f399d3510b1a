import { Read } from "./read.js";
import type { Multiplexer } from "./multiplexer.js";
export type Control = {
    streamNextOffset: string;
    streamCursor?: string;
    upToDate?: boolean;
    streamClosed?: boolean;
};
export type Page = {
    payload: string;
    control: Control;
};
/**
 * The read of one stream. It serves consecutive requests of one caller of `fetch`.
 * @typedef {{streamNextOffset: string, streamCursor?: string, upToDate?: boolean, streamClosed?: boolean}} Control
 * @typedef {{payload: string, control: Control}} Page
 * @extends {Read<Page>}
 */
export declare class StreamRead extends Read<Page> {
    key: string;
    url: string;
    offset: string | undefined;
    /** @type {{contentType: string, encoding?: string}} */
    format: {
        contentType: string;
        encoding?: string;
    };
    /** @type {Control | undefined} The last control event that the caller has received. */
    delivered: Control | undefined;
    /** @type {ReturnType<typeof setTimeout> | undefined} */
    lingerTimer: ReturnType<typeof setTimeout> | undefined;
    /**
     * @param {(entryBytes: number) => Multiplexer} getMultiplexer
     * @param {string} key Identifies the credentials and the URL.
     * @param {string} url
     * @param {string} [offset]
     */
    constructor(getMultiplexer: (entryBytes: number) => Multiplexer, key: string, url: string, offset?: string);
    /** @param {string} [offset] */
    continuesAt(offset?: string): boolean;
    toEntry(): {
        url: string;
        offset: string | undefined;
    };
    /** @type {(event: string, fields: any, payload: string) => void} */
    handle(event: string, fields: any, payload: string): void;
    next(): Promise<Page | undefined>;
}
/**
 * Answer one live request from a read, as the server would. Return undefined if it must be sent as a plain request.
 *
 * If the read fails after it has started, the response ends normally. The caller's next request then starts a new read,
 * perhaps with new credentials, and gets the status.
 * @param {StreamRead} read
 * @param {Set<StreamRead>} idleReads
 * @param {boolean} isSse
 * @param {AbortSignal | null} [signal]
 */
export declare function respond(read: StreamRead, idleReads: Set<StreamRead>, isSse: boolean, signal?: AbortSignal | null): Promise<Response | undefined>;
/**
 * Return the parts of a live read, or undefined for any other request.
 * @param {string} relativeUrl
 * @param {RequestInit} init
 */
export declare function parseLiveRead(relativeUrl: string, init: RequestInit): {
    url: string;
    offset: string | undefined;
    headers: Headers;
    isSse: boolean;
} | undefined;
/**
 * Return the options of a request, with a body that can be sent again.
 * @param {Request} request
 * @returns {Promise<RequestInit>}
 */
export declare function toInit(request: Request): Promise<RequestInit>;
