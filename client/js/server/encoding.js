// Conversions between text and bytes.

/**
 * @param {string} text
 * @returns {Uint8Array<ArrayBuffer>}
 */
export function encodeUtf8(text) {
  return new TextEncoder().encode(text);
}

/** The options of `toBase64` and `fromBase64` for tokens, IDs and signatures. */
export const BASE64URL = /** @type {const} */ ({ alphabet: "base64url", omitPadding: true });
