import * as Y from "yjs";
export type Struct = Y.Item | Y.GC;
/** @typedef {Y.Item | Y.GC} Struct */
/**
 * Return the body of a request: each update with its length as a prefix.
 * @param {Uint8Array[]} updates
 */
export declare function frameUpdates(updates: Uint8Array[]): Uint8Array<ArrayBuffer>;
/**
 * Divide an update into parts of about `maxBytes`. A single value, such as an image, cannot be divided.
 *
 * An editor may delete content that looks incomplete, so it must not see half of an update. Yjs applies a client's
 * changes only in order. The last part therefore has the first change of each client, and all deletions. The other
 * parts have no effect until it arrives.
 * @param {Uint8Array} update An update without gaps, as in a document's `update` event.
 * @param {number} maxBytes
 * @returns {Uint8Array[]}
 */
export declare function splitUpdate(update: Uint8Array, maxBytes: number): Uint8Array[];
