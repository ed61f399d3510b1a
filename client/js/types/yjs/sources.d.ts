import * as Y from "yjs";
/**
 * Return the update that records a source. It has its own client ID, so no edit depends on it.
 * @param {string} path `SERVICE/NAME`.
 * @param {string} streamId
 */
export declare function encodeSource(path: string, streamId: string): Uint8Array<ArrayBufferLike>;
/**
 * Return the sources that `doc` has recorded for a path. A draft has none.
 * @param {Y.Doc} doc
 * @param {string} path `SERVICE/NAME`.
 */
export declare function readSources(doc: Y.Doc, path: string): string[];
