import type { Multiplexer } from "./multiplexer.js";
import type { Transport } from "./transport.js";
export type JobInfo = {
    status: "pending" | "running" | "interrupted" | "completed" | "failed" | "cancelled";
    /**
     * The number of the latest attempt, or 0 before the first one.
     */
    attempt: number;
    /**
     * Why the job is `interrupted`, `failed` or `cancelled`.
     */
    reason: string | null;
};
export type JobMarker = JobInfo & {
    startOffset: string;
};
export type JobState = JobInfo & {
    messages: unknown[];
    offset: string;
};
export type FollowJobOptions = {
    /**
     * A state that an earlier call has yielded. The default is the start of the latest attempt.
     */
    resume?: JobState;
    /**
     * Ends the iteration.
     */
    signal?: AbortSignal;
};
/**
 * Return whether a marker has ended a job. The stream of a copy can still be open.
 * @param {JobInfo} job
 */
export declare function hasFinalMarker({ status }: JobInfo): boolean;
/**
 * Return the status of the job in a stream.
 * @param {{closed: boolean, leaseExpired?: boolean, jobMarker?: JobMarker | JobInfo}} stream A stream of a listing, or a
 *   `changed` event.
 * @returns {JobInfo}
 */
export declare function getJob({ closed, leaseExpired, jobMarker }: {
    closed: boolean;
    leaseExpired?: boolean;
    jobMarker?: JobMarker | JobInfo;
}): JobInfo;
/**
 * Return the status that a message announces, or undefined if it is not a marker.
 * @param {any} message
 * @returns {JobInfo | undefined}
 */
export declare function parseMarker(message: any): JobInfo | undefined;
/** The requests of one reader of a job's stream. */
export declare class JobReader {
    #private;
    signal: AbortSignal | undefined;
    /**
     * @param {Transport} transport
     * @param {(entryBytes: number) => Multiplexer} getMultiplexer
     * @param {string} path
     * @param {AbortSignal} [signal]
     */
    constructor(transport: Transport, getMultiplexer: (entryBytes: number) => Multiplexer, path: string, signal?: AbortSignal);
    /** Return the job's last marker, and the state of its stream. */
    head(): Promise<{
        jobMarker: JobMarker | undefined;
        closed: boolean;
        leaseExpired: boolean;
        tail: string;
    }>;
    /**
     * Return the offset at which the latest attempt starts, or that of the stream's start if the server does not know it.
     * @param {JobMarker} [jobMarker]
     */
    findAttemptStart(jobMarker?: JobMarker): Promise<string>;
    /**
     * Return the status of a job that has ended.
     * @param {JobInfo} last The status that its last marker has announced.
     */
    fetchFinalStatus(last: JobInfo): Promise<JobInfo>;
    /**
     * Yield the pages after an offset, until the stream is closed. Throw if the signal aborts.
     * @param {string} offset
     * @returns {AsyncGenerator<{messages: any[], offset: string}, void, void>}
     */
    follow(offset: string): AsyncGenerator<{
        messages: any[];
        offset: string;
    }, void, void>;
    /**
     * Send a read, and repeat it after a transient failure.
     * @param {"GET" | "HEAD"} method
     * @returns {Promise<{headers: Headers, body: string}>}
     */
    request(method: "GET" | "HEAD", query?: string): Promise<{
        headers: Headers;
        body: string;
    }>;
}
/**
 * Yield the state of a job after each change.
 * @param {JobReader} reader
 * @param {JobState} [resume]
 * @returns {AsyncGenerator<JobState, void, void>}
 */
export declare function followJob(reader: JobReader, resume?: JobState): AsyncGenerator<JobState, void, void>;
