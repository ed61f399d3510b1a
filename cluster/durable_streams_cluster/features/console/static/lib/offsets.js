/** The short form of an offset, which has no leading zeros. The server accepts only the full form. */

const PART_DIGITS = 16;

/** Return the short form of an offset. */
export function shortenOffset(offset) {
  return offset.replace(/(^|_)0+(?=\d)/g, "$1");
}

/**
 * Return the full form of an offset that the user has entered in either form, or null if `text` is not an offset.
 * @throws {Error} The text is an offset whose start the message list has cut off.
 */
export function parseOffset(text) {
  if (/^(…|\.\.\.)\d*_\d+$/.test(text)) {
    throw new Error(`The offset ${text} is incomplete. Open the message to see the whole offset.`);
  }
  if (!/^\d+_\d+$/.test(text)) return null;
  return text.replace(/\d+/g, (part) => part.padStart(PART_DIGITS, "0"));
}
