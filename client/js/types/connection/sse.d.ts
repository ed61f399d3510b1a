import type { Page, StreamRead } from "./fetch.js";
/** @import { Page, StreamRead } from "./fetch.js" */
/** Return a function that takes the next chunk of an SSE response, and yields the events that it completes. */
export declare function createEventParser(): (chunk: Uint8Array) => Generator<{
    event: string;
    data: string;
    label: string;
}, void, unknown>;
/** @param {Page} page */
export declare function encodeEvents({ payload, control }: Page): Uint8Array<ArrayBuffer>;
/**
 * @param {string} payload
 * @param {StreamRead["format"]} format
 */
export declare function decodePayload(payload: string, { encoding }: StreamRead["format"]): string | Uint8Array<ArrayBuffer>;
/** @param {string} encoded */
export declare function decodeBase64(encoded: string): Uint8Array<ArrayBuffer>;
