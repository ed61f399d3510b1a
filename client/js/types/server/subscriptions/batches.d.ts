import type { AppendPage } from "./append-page.js";
import type { Append } from "./appends.js";
export type Narrowing = {
    suspects: number;
    limit: number;
};
/** @import { AppendPage } from "./append-page.js" */
/** @import { Append } from "./appends.js" */
/** @typedef {{suspects: number, limit: number}} Narrowing */
/** The server's limit for the messages of one read. */
export declare const MAX_BATCH_SIZE = 10000;
export type Messages = {
    /**
     * For a JSON stream, an array of the messages. Otherwise, their concatenation.
     */
    data: Uint8Array;
    /**
     * Parses each message.
     */
    json: () => any[];
    /**
     * Returns each message, which is an append unless the stream holds JSON.
     */
    messages: () => Uint8Array[];
};
/**
 * @typedef {object} Messages Consecutive messages of one stream.
 * @property {Uint8Array} data For a JSON stream, an array of the messages. Otherwise, their concatenation.
 * @property {() => any[]} json Parses each message.
 * @property {() => Uint8Array[]} messages Returns each message, which is an append unless the stream holds JSON.
 */
export declare const NO_NARROWING: {
    suspects: number;
    limit: number;
};
/** The largest batch within the limits. It has at least one message, unless the first append has no further one. */
export declare class Batch {
    #private;
    /** The number of the first append's messages that are processed after this batch. */
    endIndex: number;
    count: number;
    rest: AppendPage | undefined;
    nextOffset: string;
    position: string;
    /**
     * @param {Append} first
     * @param {number} index The number of its messages that are processed.
     * @param {AppendPage | undefined} following The appends after it, if they are known.
     * @param {number} maxMessages
     * @param {number} maxBytes
     */
    constructor(first: Append, index: number, following: AppendPage | undefined, maxMessages: number, maxBytes: number);
    /**
     * Return the messages whose position is greater.
     * @param {string} position
     * @returns {Messages}
     */
    after(position: string): Messages;
}
/** @param {Batch} batch A batch of several messages that has thrown. */
export declare function narrowAfterFailure({ count }: Batch): {
    suspects: number;
    limit: number;
};
/** @type {(narrowing: Narrowing, batch: Batch) => Narrowing} */
export declare function narrowAfterSuccess(narrowing: Narrowing, { count }: Batch): Narrowing;
