export type Chunk = Record<string, unknown>;
/**
 * Return one delta with the text of two, or undefined if a `ChunkBatch` would not merge them.
 * @template {Chunk} T
 * @param {T | undefined} first
 * @param {T} second
 * @returns {T | undefined}
 */
export declare function mergeDeltas<T extends Chunk>(first: T | undefined, second: T): T | undefined;
/** Serialized chunks. A delta is merged into the previous one if they differ only in text and in AG-UI's timestamp. */
export declare class ChunkBatch {
    #private;
    /** The approximate size of the batch, in characters. */
    length: number;
    /**
     * Add a chunk. It is serialized at once, because its source may change it later.
     * @param {Chunk} chunk
     * @returns {boolean} Whether the chunk has the first text of a part.
     */
    add(chunk: Chunk): boolean;
    /** Remove all chunks, and return the JSON of each. */
    take(): string[];
}
