/**
 * @param {string} text
 * @returns {Uint8Array<ArrayBuffer>}
 */
export declare function encodeUtf8(text: string): Uint8Array<ArrayBuffer>;
/** @param {Iterable<number>} bytes */
export declare function encodeHex(bytes: Iterable<number>): string;
/** @param {Uint8Array} bytes */
export declare function encodeBase64(bytes: Uint8Array): string;
/** @param {Uint8Array} bytes */
export declare function encodeBase64Url(bytes: Uint8Array): string;
/** @param {string} text */
export declare function decodeBase64Url(text: string): Uint8Array<ArrayBuffer>;
