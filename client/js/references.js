// The references with which a page names stored messages instead of uploading them.

/**
 * Return the fields of a request that stand for a page's messages. `previousMessageId` is the end of their common start
 * with the stored ones, and each later message that is unchanged is replaced by its ID.
 * @template {{id: string}} Message
 * @param {Message[]} messages
 * @param {Message[]} stored
 * @param {(message: Message, storedMessage: Message) => boolean} isUnchanged
 * @returns {{previousMessageId: string, messages: (Message | string)[]}}
 */
export function encodeReferences(messages, stored, isUnchanged) {
  const storedById = new Map(stored.map((message) => [message.id, message]));
  const items = messages.map((message) => {
    const storedMessage = storedById.get(message.id);
    return storedMessage && isUnchanged(message, storedMessage) ? message.id : message;
  });
  let count = 0;
  while (count < stored.length && items[count] === stored[count].id) count++;
  return { previousMessageId: stored[count - 1]?.id ?? "", messages: items.slice(count) };
}
