/** The label of a page's reason, which frameworks make the whole result of a denied call. */
export declare const DENIAL_PREFIX = "The tool call was denied, so the tool did not run. The reason given: ";
/**
 * Throw a `RequestError` if a request or a conversation has too many messages.
 * @param {unknown[]} messages
 */
export declare function validateMessageCount(messages: unknown[]): void;
/**
 * Throw a `RequestError` unless the conversation of a request fits within the limits of a chat.
 * @param {{role: string}[]} conversation An unchanged user message is the same object as in `stored`.
 * @param {{role: string}[]} stored All stored messages, including the removed versions.
 */
export declare function requireCapacity(conversation: {
    role: string;
}[], stored: {
    role: string;
}[]): void;
/**
 * Throw a `RequestError` if a chat would store too many JSON values. Each load holds all of them in memory.
 * @param {number} count
 */
export declare function validateChatValueCount(count: number): void;
/**
 * Throw a `RequestError` unless a page may supply this URL for a file.
 * @param {string} url
 */
export declare function validateFileUrl(url: string): void;
/** @param {unknown} value */
export declare function countValues(value: unknown): number;
/**
 * Return the allowed fields of an object. They keep their order, because pages compare serialized parts.
 * @param {object} source
 * @param {string[]} textNames The fields that are allowed if they are strings.
 * @param {string[]} [dataNames] The fields that can have any value.
 * @returns {Record<string, unknown>}
 */
export declare function pickAllowed(source: object, textNames: string[], dataNames?: string[]): Record<string, unknown>;
/**
 * Return an object with the application's own `metadata` of a message, or an empty object if there is none.
 * @param {{metadata?: unknown}} message
 * @returns {{metadata?: unknown}}
 */
export declare function pickMetadata({ metadata }: {
    metadata?: unknown;
}): {
    metadata?: unknown;
};
