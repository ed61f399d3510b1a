export declare const NO_CHECKPOINT: {
    checksum: number;
    processed: number;
    failures: number;
    error: string;
    running: boolean;
    dead_letters: number;
};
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
     * The message. With `batchSize`, a JSON array of the messages, or their concatenation.
     */
    data: Uint8Array;
    /**
     * Parses the message. With any `batchSize`, even 1, it returns an array of the messages.
     */
    json: () => any;
    /**
     * Returns each message, which is an append unless the stream holds JSON.
     */
    messages: () => Uint8Array[];
    /**
     * A value for the last message that increases with each message of the path.
     */
    position: string;
    /**
     * Omits the messages up to the `position` of an
     * earlier item of this path. A retry can start or end at another message than the attempt that has committed them.
     */
    after: (position: string) => import("./batches.js").Messages;
    /**
     * The offset just after the append that contains the last message.
     */
    nextOffset: string;
    /**
     * The first message's number in its append. With `path` and `nextOffset`, it identifies a
     * single message.
     */
    index: number;
    /**
     * One more than the number of the message's failed attempts. Such a message is not batched.
     */
    attempt: number;
    /**
     * It increases with every grant, so it can fence writes to other systems.
     */
    generation: number;
    /**
     * Aborted if the attempt times out, the lease is lost or the worker stops. If the
     * handler has read this property, the message is then repeated, even if the handler returns.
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
export type PendingStream = {
    path: string;
    acked_offset: string;
    tail_offset: string;
    checkpoint?: Checkpoint;
};
/**
 * @typedef {object} WorkItem One message of a JSON stream, or one append of any other stream. With `batchSize`, one
 *   or more of them.
 * @property {string} subscription The subscription's ID.
 * @property {string} path The stream's path.
 * @property {Uint8Array} data The message. With `batchSize`, a JSON array of the messages, or their concatenation.
 * @property {() => any} json Parses the message. With any `batchSize`, even 1, it returns an array of the messages.
 * @property {() => Uint8Array[]} messages Returns each message, which is an append unless the stream holds JSON.
 * @property {string} position A value for the last message that increases with each message of the path.
 * @property {(position: string) => import("./batches.js").Messages} after Omits the messages up to the `position` of an
 *   earlier item of this path. A retry can start or end at another message than the attempt that has committed them.
 * @property {string} nextOffset The offset just after the append that contains the last message.
 * @property {number} index The first message's number in its append. With `path` and `nextOffset`, it identifies a
 *   single message.
 * @property {number} attempt One more than the number of the message's failed attempts. Such a message is not batched.
 * @property {number} generation It increases with every grant, so it can fence writes to other systems.
 * @property {AbortSignal} signal Aborted if the attempt times out, the lease is lost or the worker stops. If the
 *   handler has read this property, the message is then repeated, even if the handler returns.
 */
/**
 * The progress within the append that follows an offset.
 * @typedef {{checksum: number, processed: number, failures: number, error: string, running: boolean,
 *   dead_letters: number}} Checkpoint
 */
/** @typedef {{path: string, acked_offset: string, tail_offset: string, checkpoint?: Checkpoint}} PendingStream */
/** The attempts on one stream, from its grant until `close` returns it. */
export declare class StreamAttempts {
    #private;
    /**
     * @param {import("./pool.js").Pool} pool
     * @param {import("./claim.js").Claim} claim
     * @param {import("./claim.js").HeldStream} stream
     */
    constructor(pool: import("./pool.js").Pool, claim: import("./claim.js").Claim, stream: import("./claim.js").HeldStream);
    /** Whether this grant allows another attempt. */
    get hasWork(): boolean;
    /** Whether the next attempt decides if the message kills its worker, and must therefore run alone. */
    get mustRunAlone(): boolean;
    /** Start an attempt on the next message. Return false if there is none, or if it needs no attempt. */
    start(): Promise<boolean>;
    /** Call the handler for the attempt that has started, and record its outcome. */
    finish(): Promise<void>;
    /** Store the cursor now. If the server cannot, return false, and leave the stream to a later grant. */
    store({ isRunning }?: {
        isRunning?: boolean | undefined;
    }): Promise<boolean>;
    /** Return the stream. An attempt that has not ended counts as interrupted, unless it has blocked the event loop. */
    close(): void;
}
