import type { ChatEvent, Message } from "./events.js";
/** @import { ChatEvent, Message } from "./events.js" */
export declare class StoredAnswers {
    #private;
    /** @param {ChatEvent} event */
    observe({ type, messages, messageId, parentMessageId, toolCallId }: ChatEvent): void;
    /**
     * Return what the backend needs of a message. Of an answer, that is its ID and the page's own tool results.
     * @param {Message} message
     */
    omitStoredParts(message: Message): Message;
}
