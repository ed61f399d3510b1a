import type { JobInfo, JobReader } from "./job.js";
export type LogCursor = {
    offset: string | null;
    data: Uint8Array;
};
export type LogPage = {
    /**
     * The bytes as they were written.
     */
    data: Uint8Array;
    /**
     * The data as UTF-8, with U+FFFD for invalid bytes. No character is split.
     */
    text: string;
    /**
     * The position from which `readLog` reads the omitted earlier lines, if any.
     */
    earlier: LogCursor | null;
};
export type LogUpdate = JobInfo & LogPage & {
    reset: boolean;
};
export type LogOptions = {
    /**
     * The number of existing lines to read. The default is 200. There are fewer if they exceed
     * about 1 MiB. With `Infinity`, `followLog` starts at the beginning of the attempt.
     */
    lines?: number;
    /**
     * Ends the iteration, or aborts the read.
     */
    signal?: AbortSignal;
};
/**
 * An opaque position in a log, for `readLog`.
 * @typedef {{offset: string | null, data: Uint8Array}} LogCursor
 */
/**
 * Consecutive lines of a log.
 * @typedef {object} LogPage
 * @property {Uint8Array} data The bytes as they were written.
 * @property {string} text The data as UTF-8, with U+FFFD for invalid bytes. No character is split.
 * @property {LogCursor | null} earlier The position from which `readLog` reads the omitted earlier lines, if any.
 */
/**
 * The status of a job, and the next part of its log. With `reset`, it replaces all earlier updates, because it is the
 * first one or another attempt has started. Only the first update can have `earlier`.
 * @typedef {JobInfo & LogPage & {reset: boolean}} LogUpdate
 */
/**
 * @typedef {object} LogOptions
 * @property {number} [lines] The number of existing lines to read. The default is 200. There are fewer if they exceed
 *   about 1 MiB. With `Infinity`, `followLog` starts at the beginning of the attempt.
 * @property {AbortSignal} [signal] Ends the iteration, or aborts the read.
 */
/**
 * Return the lines before a cursor.
 * @param {JobReader} reader
 * @param {LogCursor} before
 * @returns {Promise<LogPage>}
 */
export declare function readLog(reader: JobReader, { offset, data }: LogCursor, lines?: number): Promise<LogPage>;
/**
 * Yield the end of a log, and then an update after each change.
 * @param {JobReader} reader
 * @returns {AsyncGenerator<LogUpdate, void, void>}
 */
export declare function followLog(reader: JobReader, lines?: number): AsyncGenerator<LogUpdate, void, void>;
