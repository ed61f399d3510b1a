/**
 * Return the fields of a request that stand for a page's messages. `previousMessageId` is the end of their common start
 * with the stored ones, and each later message that is unchanged is replaced by its ID.
 * @template {{id: string}} Message
 * @param {Message[]} messages
 * @param {Message[]} stored
 * @param {(message: Message, storedMessage: Message) => boolean} isUnchanged
 * @returns {{previousMessageId: string, messages: (Message | string)[]}}
 */
export declare function encodeReferences<Message extends {
    id: string;
}>(messages: Message[], stored: Message[], isUnchanged: (message: Message, storedMessage: Message) => boolean): {
    previousMessageId: string;
    messages: (Message | string)[];
};
