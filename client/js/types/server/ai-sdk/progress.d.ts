import type { Chunk } from "./messages.js";
/** @param {Chunk} chunk */
export declare const isTransient: (chunk: Chunk) => any;
/**
 * Return the key that a progress update shares with those that replace it, or undefined for any other chunk.
 * @param {Chunk} chunk
 */
export declare function progressKeyOf(chunk: Chunk): string | undefined;
/** The size limits of one response. */
export declare class ResponseMeter {
    #private;
    get hasProgress(): boolean;
    /**
     * @param {Chunk} chunk
     * @param {number} sizeBytes
     * @throws {RangeError} The response exceeds a limit.
     */
    add(chunk: Chunk, sizeBytes: number): void;
}
