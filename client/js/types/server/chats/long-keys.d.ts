export type StoredContent = {
    messages: {
        parts: object[];
    }[];
    interrupts?: object[];
};
/**
 * Throw a `RequestError` unless a chat has stored all of these long keys.
 * @param {string[]} keys
 * @param {StoredContent} stored
 */
export declare function requireStoredKeys(keys: string[], { messages, interrupts }: StoredContent): void;
/**
 * Return the long keys of a request, including those in the JSON text of its tool results, which each load parses.
 * @param {Record<string, any>} request
 * @returns {string[]}
 */
export declare function findLongKeys(request: Record<string, any>): string[];
/**
 * Return the long object keys of JSON text without parsing it, and the text with empty keys in their place.
 * @param {string} text
 */
export declare function extractLongKeys(text: string): {
    keys: string[];
    shortened: string;
};
