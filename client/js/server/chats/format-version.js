// The version of the format in which chats are stored. docs/reference/chats.md has the rules.
import { RequestError } from "./errors.js";

/** @typedef {{formatVersion?: number, [field: string]: unknown}} StoredRecord */

/** Increase it in both languages if an earlier release would misread a new record. */
export const FORMAT_VERSION = 1;

/**
 * Return whether this release can read a record. One without a version has version 1.
 * @param {StoredRecord} record
 */
export function hasSupportedFormat({ formatVersion = 1 }) {
  return Number.isInteger(formatVersion) && formatVersion <= FORMAT_VERSION;
}

/**
 * Throw a `RequestError` for a newer record. Its status is 503, because a retry may reach an upgraded process.
 * @param {StoredRecord} record
 */
export function requireSupportedFormat(record) {
  if (hasSupportedFormat(record)) return;
  throw new RequestError(
    `The chat is stored in format version ${record.formatVersion}, ` +
      `but this backend supports only versions up to ${FORMAT_VERSION}. Upgrade the backend.`,
    503,
  );
}
