export type Change<Message> = {
    previousMessageId?: string;
    messages: (Message | string)[];
    removedIds?: string[];
};
/**
 * @template Message
 * @typedef {{previousMessageId?: string, messages: (Message | string)[], removedIds?: string[]}} Change
 */
/**
 * Throw a `RequestError` unless the messages, the references and the removals of a request are well-formed.
 * @param {Record<string, any>} request
 * @param {(message: any) => boolean} isMessage
 */
export declare function validateChange({ previousMessageId, messages, removedIds }: Record<string, any>, isMessage: (message: any) => boolean): void;
/**
 * Return the messages of a request with its references resolved, or undefined if `conversation` lacks one of them.
 * @template {{id: string}} Message
 * @param {Change<Message>} request
 * @param {Message[]} conversation
 * @returns {Message[] | undefined}
 * @throws {RequestError} A message occurs twice.
 */
export declare function resolveReferences<Message extends {
    id: string;
}>({ previousMessageId, messages }: Change<Message>, conversation: Message[]): Message[] | undefined;
/**
 * @param {unknown} item
 * @returns {item is string}
 */
export declare function isReference(item: unknown): item is string;
