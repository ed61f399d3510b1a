import { ReadError } from "./errors.js";
import { Entry, Read } from "./read.js";
import { ReadLimitMonitor } from "./read-limit.js";
import type { JobMarker } from "./job.js";
import type { Multiplexer } from "./multiplexer.js";
import type { StreamEvent } from "./stream.js";
export type FollowOptions = {
    /**
     * `data` (the default) reports streams and their data, `streams`
     * omits the data, and `changes` reports only later changes, as `changed` and `deleted` events.
     */
    include?: "data" | "streams" | "changes";
    /**
     * Where to start in the streams that already exist. The default is `-1`.
     */
    offset?: "-1" | "now";
    /**
     * Ends the iteration.
     */
    signal?: AbortSignal;
};
export type PrefixEvent = StreamEvent | {
    type: "created";
    path: string;
    contentType: string;
    metadata: Record<string, unknown>;
} | {
    type: "changed";
    path: string;
    contentType: string;
    metadata: Record<string, unknown>;
    closed: boolean;
    leaseExpired: boolean;
    jobMarker?: JobMarker;
} | {
    type: "deleted";
    path: string;
} | {
    type: "error";
    path: string;
    error: ReadError;
} | {
    type: "listed";
};
/** @import { JobMarker } from "./job.js" */
/** @import { Multiplexer } from "./multiplexer.js" */
/** @import { StreamEvent } from "./stream.js" */
/**
 * @typedef {object} FollowOptions
 * @property {"data" | "streams" | "changes"} [include] `data` (the default) reports streams and their data, `streams`
 *   omits the data, and `changes` reports only later changes, as `changed` and `deleted` events.
 * @property {"-1" | "now"} [offset] Where to start in the streams that already exist. The default is `-1`.
 * @property {AbortSignal} [signal] Ends the iteration.
 */
/**
 * An event under a prefix. Besides the `data` and `closed` events of each stream, there are these:
 *
 * - `created`: The stream exists.
 * - `changed`: Only with `include: "changes"`. The stream was created or closed, or got new metadata or a job marker.
 * - `deleted`: The stream was deleted or has expired.
 * - `error`: The stream cannot be read any further. The others continue.
 * - `listed`: All existing streams have been reported. The event is repeated after each reconnection. With
 *   `include: "changes"`, earlier changes may be missing.
 * @typedef {StreamEvent
 *   | {type: "created", path: string, contentType: string, metadata: Record<string, unknown>}
 *   | {type: "changed", path: string, contentType: string, metadata: Record<string, unknown>, closed: boolean,
 *       leaseExpired: boolean, jobMarker?: JobMarker}
 *   | {type: "deleted", path: string}
 *   | {type: "error", path: string, error: ReadError}
 *   | {type: "listed"}} PrefixEvent
 */
/** A stream under a prefix. It has an entry of its own after the response that has discovered it, until it ends. */
export declare class PrefixMember extends Entry {
    #private;
    streamId: string;
    isFinished: boolean;
    /** Whether the current response of the prefix delivers the stream's data. */
    isReadByPrefix: boolean;
    /**
     * @param {PrefixRead} prefix
     * @param {string} path
     * @param {{streamId: string, offset: string}} created
     */
    constructor(prefix: PrefixRead, path: string, { streamId, offset }: {
        streamId: string;
        offset: string;
    });
    toEntry(): {
        url: string;
        offset: string | undefined;
        streamId: string;
    };
    /** @type {(event: string, fields: any, payload: string) => void} */
    handle(event: string, fields: any, payload: string): void;
    /** @param {Error} error */
    handleRetry(error: Error): void;
    /** @param {ReadError} [error] The reason why the server has refused the whole request. */
    end(error?: ReadError): void;
}
/**
 * The read of a prefix. Each response reports all streams again, and the read passes on only the differences.
 * @extends {Read<PrefixEvent>}
 */
export declare class PrefixRead extends Read<PrefixEvent> {
    #private;
    limitMonitor: ReadLimitMonitor;
    /**
     * @param {(entryBytes: number) => Multiplexer} getMultiplexer
     * @param {string} prefix
     * @param {FollowOptions["include"]} include
     * @param {string} [offset]
     */
    constructor(getMultiplexer: (entryBytes: number) => Multiplexer, prefix: string, include: FollowOptions["include"], offset?: string);
    toEntry(): {
        url: string;
        include: FollowOptions["include"];
        offset?: string;
        lastReportedAt?: number;
    };
    /** Give each unfinished stream its own entry, because the next response reads only the new streams. */
    prepareRequest(): void;
    unsubscribe(): void;
    /** @param {ReadError} [error] */
    end(error?: ReadError): void;
    /** @type {(error: Error, url?: string) => void} */
    handleRetry(error: Error, url: string | undefined): void;
    /** @type {(event: string, fields: any, payload: string, url?: string) => void} */
    handle(event: string, fields: any, payload: string, url: string | undefined): void;
}
