export type StoredRecord = {
    formatVersion?: number;
    [field: string]: unknown;
};
/** @typedef {{formatVersion?: number, [field: string]: unknown}} StoredRecord */
/** Increase it in both languages if an earlier release would misread a new record. */
export declare const FORMAT_VERSION = 1;
/**
 * Return whether this release can read a record. One without a version has version 1.
 * @param {StoredRecord} record
 */
export declare function hasSupportedFormat({ formatVersion }: StoredRecord): boolean;
/**
 * Throw a `RequestError` for a newer record. Its status is 503, because a retry may reach an upgraded process.
 * @param {StoredRecord} record
 */
export declare function requireSupportedFormat(record: StoredRecord): void;
