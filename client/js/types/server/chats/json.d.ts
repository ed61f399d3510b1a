/** The size beyond which a chat accepts no more requests, because each request holds the whole chat in memory. */
export declare const MAX_CHAT_BYTES: number;
/** The maximum nesting of a request. A much deeper message would overflow the stack whenever it is read. */
export declare const MAX_DEPTH = 100;
/**
 * Return a response that no cache may store. Without a value, its status is 204.
 * @param {unknown} [value]
 */
export declare function respond(value?: unknown): Response;
/**
 * Reject a request that a page on another site could have sent. It can send the user's cookies, but not this header.
 * @param {Request} request
 */
export declare function requireJsonContentType(request: Request): void;
/**
 * Read the body of a request.
 * @param {Request} request
 * @param {import("./user-limits.js").RequestMeter} meter
 * @param {(body: Record<string, any>) => Promise<import("./long-keys.js").StoredContent>} readStored Reads the chat.
 *   It is called only if the body has a long ID or key.
 * @returns {Promise<Record<string, any>>}
 * @throws {RequestError} The body is not a JSON object, is too large or too deeply nested, or has a new long ID or key.
 */
export declare function readJsonObject(request: Request, meter: import("./user-limits.js").RequestMeter, readStored: (body: Record<string, any>) => Promise<import("./long-keys.js").StoredContent>): Promise<Record<string, any>>;
/**
 * Throw a `RequestError` if JSON text has too many values.
 * @param {string} text
 */
export declare function validateValueCount(text: string): void;
/**
 * Count the values in JSON text, without parsing it. An empty array or object counts twice.
 * @param {string} text
 */
export declare function countTextValues(text: string): number;
/**
 * Throw a `RequestError` unless a value is a non-empty array of messages with distinct IDs.
 * @param {unknown} messages
 * @param {(message: any) => boolean} isMessage
 */
export declare function validateMessages(messages: unknown, isMessage: (message: any) => boolean): void;
/** @param {{id: string}[]} messages */
export declare function requireDistinctIds(messages: {
    id: string;
}[]): void;
/**
 * Return whether a JSON value is nested more than `depth` levels deep.
 * @param {unknown} value
 * @param {number} depth
 * @returns {boolean}
 */
export declare function exceedsDepth(value: unknown, depth: number): boolean;
/**
 * @param {unknown} value
 * @returns {value is Record<string, any>}
 */
export declare function isObject(value: unknown): value is Record<string, any>;
/**
 * Return whether two JSON values are equal, regardless of the order of their keys.
 * @param {unknown} first
 * @param {unknown} second
 */
export declare function isSame(first: unknown, second: unknown): boolean;
/**
 * Return a function that compares JSON values with `expected`. Unlike `isSame`, it lists the keys of `expected` only
 * once, so a search takes linear time.
 * @param {unknown} expected
 * @returns {(value: unknown) => boolean}
 */
export declare function createMatcher(expected: unknown): (value: unknown) => boolean;
/**
 * Return a value as it would be after storing it and reading it again.
 * @template T
 * @param {T} value
 * @returns {T}
 */
export declare function copyJson<T>(value: T): T;
/**
 * Return a copy of a JSON value whose strings can be encoded as UTF-8. A stop can fall between the halves of a
 * surrogate pair, and providers reject a prompt that has only one half.
 * @template T
 * @param {T} value
 * @returns {T}
 */
export declare function replaceLoneSurrogates<T>(value: T): T;
