import { Append } from "./appends.js";
export type Layout = {
    contentType: string;
    isJson: boolean;
    offset: string;
    generation: string;
    data: Uint8Array;
    starts: number[];
    positions: number[];
};
/**
 * The parts that all slices of a page share. `starts` has the index in `data` of each append, and of the end. In a JSON
 * stream, that is the index of the bracket or comma before it. `positions` has the same places in the stream.
 * @typedef {{contentType: string, isJson: boolean, offset: string, generation: string, data: Uint8Array,
 *   starts: number[], positions: number[]}} Layout
 */
/** @param {string} offset One of this server's offsets, or `-1`. */
export declare function parseOffset(offset: string): {
    generation: string;
    position: number;
};
/**
 * Join ranges of messages into the body of a read.
 * @type {(ranges: Uint8Array[], isJson: boolean) => Uint8Array}
 */
export declare function joinMessages(ranges: Uint8Array<ArrayBufferLike>[], isJson: boolean): Uint8Array<ArrayBufferLike>;
/** Consecutive appends. Their offsets are valid only if they are contiguous, and of one generation. */
export declare class AppendPage {
    #private;
    /** Whether the page has appends, and compaction has removed none between them. */
    isContiguous: boolean;
    /** @type {(offset: string, body: Uint8Array) => AppendPage} */
    static decode(offset: string, body: Uint8Array<ArrayBufferLike>): AppendPage;
    /**
     * @param {Layout} layout
     * @param {number} start
     * @param {number} stop
     */
    constructor(layout: Layout, start: number, stop: number);
    /** The number of appends. */
    get length(): number;
    get nextOffset(): string;
    /** @param {string} offset The start of one of the appends. For any other offset, there is no result. */
    from(offset: string): AppendPage | undefined;
    /** @param {string} offset The offset after which appends are omitted, except for the first. */
    until(offset: string): AppendPage;
    /** @param {number} count The number of leading appends to return. */
    take(count: number): AppendPage;
    /**
     * Return the bytes of a range of appends, with the commas between them. This does not copy them.
     * @type {(start: number, stop: number) => Uint8Array}
     */
    range(start: number, stop: number): Uint8Array<ArrayBufferLike>;
    /** @param {number} index */
    sizeOf(index: number): number;
    /** @param {number} index */
    countMessages(index: number): number;
    /** @param {number} index The append to return, as a read of only that one would. */
    append(index: number): Append;
}
