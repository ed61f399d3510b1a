import type { ReadError } from "./errors.js";
import type { Multiplexer } from "./multiplexer.js";
/** @import { ReadError } from "./errors.js" */
/** @import { Multiplexer } from "./multiplexer.js" */
/** The size that an entry's ID and its separators add to a request. */
export declare const ENTRY_OVERHEAD = 20;
/** The limit, in characters, on what is queued for one consumer, and on what is received for removed reads. */
export declare const MAX_BUFFERED: number;
/** An entry of a multiplexed request. */
export declare class Entry {
    #private;
    getMultiplexer: (entryBytes: number) => Multiplexer;
    /** The size of the entry when it was last measured. */
    entryBytes: number;
    /** @param {(entryBytes: number) => Multiplexer} getMultiplexer */
    constructor(getMultiplexer: (entryBytes: number) => Multiplexer);
    /**
     * Return the JSON object that resumes after the last queued event.
     * @returns {object}
     */
    toEntry(): object;
    /**
     * Note a failure that is being retried.
     * @param {Error} _error
     * @param {string} [_url] The stream under a prefix that it affects.
     */
    handleRetry(_error: Error, _url?: string): void;
    measureEntry(): number;
    subscribe(): void;
    unsubscribe(): void;
    /** Move to a multiplexer whose request is small enough for the entry. */
    move(): void;
}
/**
 * An entry with the queue of its consumer.
 *
 * A read whose queue is full leaves the request, so that it does not block the others. It rejoins when the
 * queue is empty.
 * @template Item
 */
export declare class Read<Item> extends Entry {
    #private;
    hasEnded: boolean;
    /** @type {ReadError | undefined} */
    error: ReadError | undefined;
    /** @type {{item: Item, size: number}[]} */
    queue: {
        item: Item;
        size: number;
    }[];
    /** Makes a pending `next` return. */
    wake: () => void;
    /** @param {Item} item */
    push(item: Item, dataSize?: number): void;
    /** Return the next item, or undefined if the read has ended or `wake` was called. */
    next(): Promise<Item | undefined>;
    /** @param {ReadError} [error] */
    end(error?: ReadError): void;
}
/**
 * Yield the items of a read until it ends or the signal aborts.
 * @template Item
 * @param {Read<Item>} read
 * @param {AbortSignal} [signal]
 * @returns {AsyncGenerator<Item, void, void>}
 */
export declare function iterate<Item>(read: Read<Item>, signal?: AbortSignal): AsyncGenerator<Item, void, void>;
/**
 * Return the URL of a path or a prefix. Without base64, SSE would change the line breaks of text, and break a
 * character that two appends share.
 * @param {string} path
 */
export declare function toEntryUrl(path: string): string;
/** @param {string} path */
export declare function encodePath(path: string): string;
