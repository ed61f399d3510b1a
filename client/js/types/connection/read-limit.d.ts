import { ReadError } from "./errors.js";
import type { Control } from "./fetch.js";
/**
 * A tracker of the reads that such a limit refuses.
 *
 * A refusal alone is no failure, because each closed stream frees its read once it has been delivered. The wait
 * therefore starts again with each page of a stream that is closed or may turn out to be.
 */
export declare class ReadLimitMonitor {
    #private;
    /**
     * @param {string} prefix
     * @param {{queue: unknown[], end: (error: ReadError) => void}} read It is ended once reads have waited for too long.
     */
    constructor(prefix: string, read: {
        queue: unknown[];
        end: (error: ReadError) => void;
    });
    /**
     * Record a transient error of a stream's read, or of the prefix if `path` is null.
     * @param {string | null} path
     * @param {Error} error
     */
    recordRetry(path: string | null, error: Error): void;
    /**
     * @param {string} path
     * @param {Control} control
     */
    recordPage(path: string, { upToDate, streamClosed }: Control): void;
    recordListed(): void;
    /** @param {string} path A stream that was deleted or has failed. */
    forget(path: string): void;
    stop(): void;
}
