import { Read } from "./read.js";
import type { Control, StreamRead } from "./fetch.js";
import type { Multiplexer } from "./multiplexer.js";
export type FollowStreamOptions = {
    /**
     * Where to start: `-1` (the default), `now`, or the `offset` of an earlier event.
     */
    offset?: string;
    /**
     * Whether to yield an `up-to-date` event whenever the read has reached the tail.
     */
    reportUpToDate?: boolean;
    /**
     * Ends the iteration.
     */
    signal?: AbortSignal;
};
export type StreamEvent = {
    type: "data";
    path: string;
    data: unknown[] | string | Uint8Array;
    offset: string;
} | {
    type: "up-to-date";
    path: string;
    offset: string;
} | {
    type: "closed";
    path: string;
};
/** @import { Control, StreamRead } from "./fetch.js" */
/** @import { Multiplexer } from "./multiplexer.js" */
/**
 * @typedef {object} FollowStreamOptions
 * @property {string} [offset] Where to start: `-1` (the default), `now`, or the `offset` of an earlier event.
 * @property {boolean} [reportUpToDate] Whether to yield an `up-to-date` event whenever the read has reached the tail.
 * @property {AbortSignal} [signal] Ends the iteration.
 */
/**
 * An event of a stream. `data` is an array of messages for JSON, a string for `text/*`, and otherwise bytes.
 * After `closed`, the stream has no more data.
 * @typedef {{type: "data", path: string, data: unknown[] | string | Uint8Array, offset: string}
 *   | {type: "up-to-date", path: string, offset: string}
 *   | {type: "closed", path: string}} StreamEvent
 */
/** The position in one stream, and the decoder of its pages. */
export declare class PageDecoder {
    #private;
    path: string;
    offset: string | undefined;
    emit: (event: StreamEvent, dataSize?: number) => void;
    /** @type {StreamRead["format"]} */
    format: StreamRead["format"];
    reportsUpToDate: boolean;
    /**
     * @param {string} path
     * @param {string | undefined} offset
     * @param {(event: StreamEvent, dataSize?: number) => void} emit
     */
    constructor(path: string, offset: string | undefined, emit: (event: StreamEvent, dataSize?: number) => void);
    /**
     * Emit the events of a page, and advance the offset.
     * @param {string} payload
     * @param {Control} control
     */
    decode(payload: string, { streamNextOffset: offset, upToDate, streamClosed }: Control): void;
}
/**
 * The read of one stream for `followStream`.
 * @extends {Read<StreamEvent>}
 */
export declare class EventRead extends Read<StreamEvent> {
    #private;
    /**
     * @param {(entryBytes: number) => Multiplexer} getMultiplexer
     * @param {string} path
     * @param {string} [offset]
     */
    constructor(getMultiplexer: (entryBytes: number) => Multiplexer, path: string, offset?: string, reportsUpToDate?: boolean);
    toEntry(): {
        url: string;
        offset: string | undefined;
    };
    /** @type {(event: string, fields: any, payload: string) => void} */
    handle(event: string, fields: any, payload: string): void;
}
