export type WorkItem = {
    /**
     * The subscription's ID.
     */
    subscription: string;
    /**
     * The stream's path.
     */
    path: string;
    /**
     * The message.
     */
    data: Uint8Array;
    /**
     * Parses the message.
     */
    json: () => any;
    /**
     * The offset just after the append that contains the message.
     */
    nextOffset: string;
    /**
     * The position in that append. With `path` and `nextOffset`, it identifies the message.
     */
    index: number;
    /**
     * One more than the number of the message's failed attempts.
     */
    attempt: number;
    /**
     * The lease's generation, which can fence writes to other systems.
     */
    generation: number;
    /**
     * Aborted if the attempt times out, the lease is lost or the worker stops.
     */
    signal: AbortSignal;
};
export type Checkpoint = {
    checksum: number;
    processed: number;
    failures: number;
    error: string;
    running: boolean;
    dead_letters: number;
};
export type Cursor = {
    offset: string;
    checkpoint: Checkpoint;
    retry_after_ms: number;
};
export type PendingStream = {
    path: string;
    acked_offset: string;
    tail_offset: string;
    checkpoint?: Checkpoint;
};
/**
 * @typedef {object} WorkItem One message of a JSON stream, or one append of any other stream.
 * @property {string} subscription The subscription's ID.
 * @property {string} path The stream's path.
 * @property {Uint8Array} data The message.
 * @property {() => any} json Parses the message.
 * @property {string} nextOffset The offset just after the append that contains the message.
 * @property {number} index The position in that append. With `path` and `nextOffset`, it identifies the message.
 * @property {number} attempt One more than the number of the message's failed attempts.
 * @property {number} generation The lease's generation, which can fence writes to other systems.
 * @property {AbortSignal} signal Aborted if the attempt times out, the lease is lost or the worker stops.
 */
/**
 * The progress within the append that follows an offset.
 * @typedef {{checksum: number, processed: number, failures: number, error: string, running: boolean,
 *   dead_letters: number}} Checkpoint
 */
/** @typedef {{offset: string, checkpoint: Checkpoint, retry_after_ms: number}} Cursor */
/** @typedef {{path: string, acked_offset: string, tail_offset: string, checkpoint?: Checkpoint}} PendingStream */
/** The attempts on one stream under one lease. */
export declare class StreamAttempts {
    #private;
    path: string;
    /**
     * @param {import("./claim.js").Claim} claim
     * @param {PendingStream} stream
     */
    constructor(claim: import("./claim.js").Claim, stream: PendingStream);
    /** Whether a worker was lost during the next message's last attempt. */
    get wasLost(): boolean;
    /** Whether the next attempt must be the worker's only one, to show if the message causes the crashes. */
    get mustRunAlone(): boolean;
    /**
     * Process messages for one turn, and store the cursor.
     * @returns {Promise<boolean>} Whether the stream needs another turn.
     * @throws {ClusterError} A request has failed. A later claim hands out the stream again.
     */
    serveTurn(): Promise<boolean>;
}
