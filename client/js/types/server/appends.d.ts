/** One append. It holds any number of messages in a JSON stream, and one message in any other stream. */
export declare class Append {
    #private;
    offset: string;
    nextOffset: string;
    /** A nonzero value that identifies the content, which compaction can change. */
    checksum: number;
    /**
     * @param {Headers} headers The headers of a read with `limit=1`.
     * @param {Uint8Array} body Its body.
     */
    constructor(headers: Headers, body: Uint8Array);
    get messageCount(): number;
    /**
     * Return a copy of a message, byte for byte. Parsing it would round large integers.
     * @param {number} index
     */
    message(index: number): Uint8Array<ArrayBuffer>;
    /**
     * Return a message in the form of a dead letter, from which a replay appends it again.
     * @param {number} index
     * @returns {{data: string} | {data_base64: string}}
     */
    toLetterData(index: number): {
        data: string;
    } | {
        data_base64: string;
    };
}
/**
 * Append the message at a checkpoint to a dead-letter stream, unless it is already there.
 * @param {import("./cluster.js").Cluster} cluster
 * @param {string} path The path of the dead-letter stream.
 * @param {Append} append
 * @param {import("./attempts.js").Checkpoint} checkpoint
 * @param {import("./cluster.js").RequestOptions} options
 */
export declare function writeDeadLetter(cluster: import("./cluster.js").Cluster, path: string, append: Append, checkpoint: import("./attempts.js").Checkpoint, options: import("./cluster.js").RequestOptions): Promise<void>;
