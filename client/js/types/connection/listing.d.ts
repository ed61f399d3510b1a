import { ReadError } from "./errors.js";
import { PrefixRead } from "./prefix.js";
import type { JobMarker } from "./job.js";
import type { Multiplexer } from "./multiplexer.js";
import type { PrefixEvent } from "./prefix.js";
import type { Transport } from "./transport.js";
export type ListOptions = {
    /**
     * Reverses the path order, which puts the newest streams first if IDs sort by time.
     */
    descending?: boolean;
    /**
     * The `next` of the previous page, or the path after which to continue.
     */
    after?: string;
    /**
     * The maximum size of the page, from 1 to 1,000. The default is 100.
     */
    limit?: number;
    /**
     * Aborts the request.
     */
    signal?: AbortSignal;
};
export type FollowNewestOptions = {
    /**
     * The size of the page, from 1 to 1,000. The default is 50.
     */
    limit?: number;
    /**
     * Ends the iteration.
     */
    signal?: AbortSignal;
};
export type ListedStream = {
    path: string;
    contentType: string;
    firstOffset: string;
    nextOffset: string;
    closed: boolean;
    sizeBytes: number;
    metadata: Record<string, unknown>;
    metadataVersion: string;
    createdAt: string;
    lastAppendAt?: string;
    leaseExpired?: boolean;
    ttlSeconds?: number;
    expiresAt?: string;
    forkedFrom?: string;
    forkOffset?: string;
    forkCount?: number;
    shard?: number;
    jobMarker?: JobMarker;
};
export type Listing = {
    streams: ListedStream[];
    next?: string;
};
/**
 * @typedef {object} ListOptions
 * @property {boolean} [descending] Reverses the path order, which puts the newest streams first if IDs sort by time.
 * @property {string} [after] The `next` of the previous page, or the path after which to continue.
 * @property {number} [limit] The maximum size of the page, from 1 to 1,000. The default is 100.
 * @property {AbortSignal} [signal] Aborts the request.
 */
/**
 * @typedef {object} FollowNewestOptions
 * @property {number} [limit] The size of the page, from 1 to 1,000. The default is 50.
 * @property {AbortSignal} [signal] Ends the iteration.
 */
/**
 * A stream in a listing. The times are RFC 3339 strings.
 * @typedef {{path: string, contentType: string, firstOffset: string, nextOffset: string, closed: boolean,
 *   sizeBytes: number, metadata: Record<string, unknown>, metadataVersion: string, createdAt: string,
 *   lastAppendAt?: string, leaseExpired?: boolean, ttlSeconds?: number, expiresAt?: string, forkedFrom?: string,
 *   forkOffset?: string, forkCount?: number, shard?: number, jobMarker?: JobMarker}} ListedStream
 */
/**
 * One page of a listing. Only the last page lacks `next`.
 * @typedef {{streams: ListedStream[], next?: string}} Listing
 */
/**
 * Request one page of a listing.
 * @param {Transport} transport
 * @param {string} prefix
 * @param {ListOptions} [options]
 * @returns {Promise<Listing>}
 */
export declare function list(transport: Transport, prefix: string, { descending, after, limit, signal }?: ListOptions): Promise<Listing>;
/**
 * Yield the streams with the highest paths, and list them again whenever they change.
 *
 * An event never modifies the page; it only marks the page as stale. Listings are linearizable and run one at a time,
 * so a page is never older than the previous one. A change that a listing misses is reported after that listing has
 * started, and therefore causes another.
 * @param {Transport} transport
 * @param {ChangeTracker} changes
 * @param {number} limit
 * @param {AbortSignal} [signal]
 * @returns {AsyncGenerator<ListedStream[], void, void>}
 */
export declare function followNewest(transport: Transport, changes: ChangeTracker, limit: number, signal?: AbortSignal): AsyncGenerator<ListedStream[], void, void>;
/** A read of the changes under a prefix. It keeps only a summary, so a slow consumer causes no backlog. */
export declare class ChangeTracker extends PrefixRead {
    #private;
    prefix: string;
    hasMissedChanges: boolean;
    ended: AbortSignal;
    /**
     * @param {(entryBytes: number) => Multiplexer} getMultiplexer
     * @param {string} prefix
     */
    constructor(getMultiplexer: (entryBytes: number) => Multiplexer, prefix: string);
    /** @param {PrefixEvent} event */
    push(event: PrefixEvent): void;
    /**
     * Wait until `lowestPath` or a higher path may have changed, and clear the summary. Return false if the read ends.
     * @param {string} lowestPath
     */
    waitForChange(lowestPath: string): Promise<boolean>;
    /** @param {ReadError} [error] */
    end(error?: ReadError): void;
}
