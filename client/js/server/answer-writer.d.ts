export type Generate = (signal: AbortSignal) => AsyncIterable<any> | Promise<AsyncIterable<any>>;
export type AnswerFormat = {
    /**
     * The headers that select the lease in a heartbeat.
     */
    leaseHeaders: Record<string, string>;
    /**
     * The headers with which the last append ends the lease.
     */
    endHeaders: Record<string, string>;
    /**
     * The type of the chunk that marks an answer as complete.
     */
    finishType: string;
    serialize: (chunk: any) => string;
    /**
     * Ends the answer with an error.
     */
    storeFailure: () => Promise<void>;
};
/**
 * Starts the model call, and returns its chunks. Pass the signal to the call, so that a stop cancels it.
 * @typedef {(signal: AbortSignal) => AsyncIterable<any> | Promise<AsyncIterable<any>>} Generate
 */
/**
 * @typedef {object} AnswerFormat
 * @property {Record<string, string>} leaseHeaders The headers that select the lease in a heartbeat.
 * @property {Record<string, string>} endHeaders The headers with which the last append ends the lease.
 * @property {string} finishType The type of the chunk that marks an answer as complete.
 * @property {(chunk: any) => string} serialize
 * @property {() => Promise<void>} storeFailure Ends the answer with an error.
 */
/**
 * @param {number} epoch
 * @param {number} [sequence]
 * @returns {Record<string, string>}
 */
export declare function producerHeaders(epoch: number, sequence?: number): Record<string, string>;
/**
 * Return whether a rejection means that the answer has already ended.
 * @param {unknown} error
 */
export declare function hasEnded(error: unknown): boolean;
/**
 * End the answer of an epoch with one chunk, unless it has ended. The append uses the next epoch, which fences the
 * writer and its requests in flight. Of several such calls, the cluster stores only the first.
 * @param {import("./cluster.js").Cluster} cluster
 * @param {string} path
 * @param {number} epoch
 * @param {object} chunk
 * @param {import("./cluster.js").RequestOptions} [options]
 */
export declare function interrupt(cluster: import("./cluster.js").Cluster, path: string, epoch: number, chunk: object, options?: import("./cluster.js").RequestOptions): Promise<void>;
/** The writer of one answer. It sends heartbeats only during its calls, so the lease of an abandoned one expires. */
export declare class AnswerWriter {
    #private;
    /**
     * @param {import("./cluster.js").Cluster} cluster
     * @param {string} path
     * @param {number} epoch
     * @param {AnswerFormat} format
     */
    constructor(cluster: import("./cluster.js").Cluster, path: string, epoch: number, format: AnswerFormat);
    /**
     * Store chunks that precede the model's.
     * @param {unknown[]} chunks
     */
    write(chunks: unknown[]): Promise<void>;
    /**
     * Return a source for an official helper. Iterating it stores the whole answer, and yields nothing, because the
     * helpers' own appends are not idempotent. It ends normally after a stop, and throws after a failure.
     * @param {Generate} generate
     * @returns {AsyncGenerator<never, void, void>}
     */
    toSource(generate: Generate): AsyncGenerator<never, void, void>;
}
