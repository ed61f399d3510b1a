/** @param {string} contentType */
export declare const isJsonType: (contentType: string) => boolean;
/** One append. It holds any number of messages in a JSON stream, and one message in any other stream. */
export declare class Append {
    #private;
    isJson: boolean;
    offset: string;
    nextOffset: string;
    /**
     * @param {{contentType: string, offset: string, nextOffset: string}} page The page of a read with `limit=1`.
     * @param {Uint8Array} body Its body.
     */
    constructor({ contentType, offset, nextOffset }: {
        contentType: string;
        offset: string;
        nextOffset: string;
    }, body: Uint8Array);
    /** Return a nonzero value that identifies the content, which compaction can change. */
    computeChecksum(): number;
    get messageCount(): number;
    /**
     * Return a copy of a message, byte for byte. Parsing it would round large integers.
     * @param {number} index
     */
    message(index: number): Uint8Array<ArrayBuffer>;
    /**
     * Return the bytes of a range of messages, with the commas between them. This does not copy them.
     * @type {(start: number, stop: number) => Uint8Array}
     */
    range(start: number, stop: number): Uint8Array<ArrayBufferLike>;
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
 * @param {import("../cluster.js").Cluster} cluster
 * @param {string} path The path of the dead-letter stream.
 * @param {Append} append
 * @param {import("./attempts.js").Checkpoint} checkpoint
 * @param {import("../cluster.js").RequestOptions} options
 */
export declare function writeDeadLetter(cluster: import("../cluster.js").Cluster, path: string, append: Append, checkpoint: import("./attempts.js").Checkpoint, options: import("../cluster.js").RequestOptions): Promise<void>;
/**
 * Return the positions of the outer brackets of a valid JSON array, and of the commas between its elements.
 * @param {Uint8Array} array Its first and last byte are not examined.
 */
export declare function findSeparators(array: Uint8Array): number[];
