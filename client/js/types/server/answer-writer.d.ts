export declare const SHUTDOWN_MESSAGE = "a shutdown interrupted the response";
export type Generate = (signal: AbortSignal) => AsyncIterable<any> | Promise<AsyncIterable<any>>;
export type AnswerFormat = {
    /**
     * Returns the headers of an append, except for its sequence number.
     * It receives the offset after the previous append, and the options for any request that it sends.
     */
    appendHeaders: (offset: string | undefined, options: import("./cluster.js").RequestOptions) => Promise<Record<string, string>>;
    lease: import("./lease-keeper.js").LeaseKeeper;
    /**
     * The headers with which the last append ends the lease.
     */
    endHeaders: Record<string, string>;
    /**
     * The sequence number of the first append. The default is 0.
     */
    firstSequence?: number;
    /**
     * The number of flush ticks between two appends. The default is 1.
     */
    ticksPerAppend?: number;
    /**
     * The type of the chunk that marks an answer as complete.
     */
    finishType: string;
    /**
     * Returns what to store for a chunk of the
     * source. It goes into one append.
     */
    toStored: (chunk: any) => import("./chunk-batch.js").Chunk[];
    /**
     * Receives each chunk of the source. If it returns true, the writer
     * reads no further chunk until this one is committed.
     */
    needsCommit?: (chunk: any) => boolean;
    /**
     * Ends the answer with an error.
     */
    storeFailure: () => Promise<void>;
    /**
     * Fails the answer, after the chunks that the writer has received are stored.
     */
    shutdownSignal?: AbortSignal;
    /**
     * Receives the chunks of each
     * append. It returns the lease's new final messages, if any, which are set before and after that append.
     */
    planFinalMessage?: (texts: string[]) => {
        before?: string;
        after?: string;
    };
};
/**
 * Starts the model call, and returns its chunks. Pass the signal to the call, so that a stop cancels it.
 * @typedef {(signal: AbortSignal) => AsyncIterable<any> | Promise<AsyncIterable<any>>} Generate
 */
/**
 * @typedef {object} AnswerFormat
 * @property {(offset: string | undefined, options: import("./cluster.js").RequestOptions) =>
 *   Promise<Record<string, string>>} appendHeaders Returns the headers of an append, except for its sequence number.
 *   It receives the offset after the previous append, and the options for any request that it sends.
 * @property {import("./lease-keeper.js").LeaseKeeper} lease
 * @property {Record<string, string>} endHeaders The headers with which the last append ends the lease.
 * @property {number} [firstSequence] The sequence number of the first append. The default is 0.
 * @property {number} [ticksPerAppend] The number of flush ticks between two appends. The default is 1.
 * @property {string} finishType The type of the chunk that marks an answer as complete.
 * @property {(chunk: any) => import("./chunk-batch.js").Chunk[]} toStored Returns what to store for a chunk of the
 *   source. It goes into one append.
 * @property {(chunk: any) => boolean} [needsCommit] Receives each chunk of the source. If it returns true, the writer
 *   reads no further chunk until this one is committed.
 * @property {() => Promise<void>} storeFailure Ends the answer with an error.
 * @property {AbortSignal} [shutdownSignal] Fails the answer, after the chunks that the writer has received are stored.
 * @property {(texts: string[]) => {before?: string, after?: string}} [planFinalMessage] Receives the chunks of each
 *   append. It returns the lease's new final messages, if any, which are set before and after that append.
 */
/**
 * Return whether a rejection means that the answer has already ended.
 * @param {unknown} error
 */
export declare function hasEnded(error: unknown): boolean;
/** The writer of one answer. It sends heartbeats only during its calls, so the lease of an abandoned one expires. */
export declare class AnswerWriter {
    #private;
    /**
     * @param {import("./cluster.js").Cluster} cluster
     * @param {string} path
     * @param {AnswerFormat} format
     */
    constructor(cluster: import("./cluster.js").Cluster, path: string, format: AnswerFormat);
    /**
     * Store chunks that precede the model's.
     * @param {unknown[]} chunks
     */
    write(chunks: unknown[]): Promise<void>;
    /**
     * Return a source for an official helper. Iterating it stores the whole answer, and yields nothing, because the
     * helpers' own appends are not idempotent. It ends normally after a stop, and throws after a failure. In both
     * cases, it first waits up to 10 seconds for the model's chunks to end, so that callbacks such as `onFinish` run.
     * @param {Generate} generate
     * @returns {AsyncGenerator<never, void, void>}
     */
    toSource(generate: Generate): AsyncGenerator<never, void, void>;
}
