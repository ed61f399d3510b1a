/**
 * Return the first copy of each removed version that has not returned to the conversation.
 * @template {{parts: object[]}} T
 * @param {T[]} removed
 * @param {T[]} conversation
 */
export declare function selectRemoved<T extends {
    parts: object[];
}>(removed: T[], conversation: T[]): T[];
