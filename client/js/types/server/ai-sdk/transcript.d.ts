import type { Chunk, Message, Part } from "./messages.js";
export type LogRecord = {
    formatVersion: number;
    /**
     * The record's ID. The response to a request extends the last message.
     */
    responseId: string;
    /**
     * Whether the backend made the change. An update has no response.
     */
    isUpdate: boolean;
    /**
     * The message that the previous response has written, unless it is large.
     */
    result: Message | null;
    /**
     * The IDs of all responses so far that were too large to copy. Readers need their
     * streams.
     */
    retained: string[];
    /**
     * The new and changed messages.
     */
    messages: Message[];
    /**
     * The conversation keeps this many messages, and continues with those in `ids`.
     */
    keep: number;
    ids: string[];
};
export type CompactionRecord = {
    formatVersion: number;
    responseId: string;
    retained: string[];
    result: Message;
    terminal: Chunk;
};
/** @import { Chunk, Message, Part } from "./messages.js" */
/**
 * One request of a page, or one update by the backend. In `result` and `messages`, a part is null if the message's
 * previous version has the same part at that position.
 * @typedef {object} LogRecord
 * @property {number} formatVersion
 * @property {string} responseId The record's ID. The response to a request extends the last message.
 * @property {boolean} isUpdate Whether the backend made the change. An update has no response.
 * @property {Message | null} result The message that the previous response has written, unless it is large.
 * @property {string[]} retained The IDs of all responses so far that were too large to copy. Readers need their
 *   streams.
 * @property {Message[]} messages The new and changed messages.
 * @property {number} keep The conversation keeps this many messages, and continues with those in `ids`.
 * @property {string[]} ids
 */
/**
 * The result of the newest response, which replaces that response's stream. It repeats the `responseId` and `retained`
 * of the previous record, because polls read only the last one. `terminal` is the chunk that has ended the response.
 * @typedef {object} CompactionRecord
 * @property {number} formatVersion
 * @property {string} responseId
 * @property {string[]} retained
 * @property {Message} result
 * @property {Chunk} terminal
 */
/** The conversation of a chat, and the messages that have left it. Callers must not modify the messages. */
export declare class Transcript {
    #private;
    /** @type {Message | undefined} The message that the newest response extends, as it was at the start. */
    extendedMessage: Message | undefined;
    /** @type {Message | undefined} The last message, with what the newest response has written so far. */
    result: Message | undefined;
    /** @type {string[]} */
    responseIds: string[];
    /** @type {string[]} */
    retainedIds: string[];
    /** @type {Map<string, Chunk>} The terminal chunk of each compacted response, by ID. */
    compacted: Map<string, Chunk>;
    /** The ID of the newest response or update, or an empty string. */
    get newestId(): string;
    /** The conversation. */
    get messages(): Message[];
    /** The size that `result` would add to the log. */
    get resultBytes(): number;
    /** The messages and versions that are no longer in the conversation. */
    get removedMessages(): Message[];
    /** All versions of all messages. It can have duplicates. */
    get allVersions(): Message[];
    /**
     * Return what has changed since a page's previous load. An unknown cursor gets the whole conversation.
     * @param {string} after The cursor of that load: the ID of the newest record, and the number of complete messages.
     */
    changesAfter(after: string): {
        keep: number;
        messages: Message[];
        removedIds: string[];
        responseId: string;
        cursor: string;
    };
    /**
     * Return whether the conversation has ever had this version of a user's message.
     * @param {Message} message
     */
    hasStored(message: Message): boolean;
    /**
     * Return the versions of a message, newest first.
     * @param {string} id
     */
    findVersions(id: string): Message[];
    /**
     * Return whether a call still has no result, although a response has received its approval.
     * @param {Message} message
     * @param {Part} call
     */
    hasUsedApproval(message: Message, call: Part): boolean;
    /**
     * Return the newest version of a message, even if it is not in the conversation.
     * @param {string} id
     */
    find(id: string): Message | undefined;
    /**
     * Return whether the backend has removed a message, or has replaced this version of it.
     * @param {Message} message
     */
    isRevoked(message: Message): boolean;
    /**
     * Return the record that makes `messages` the conversation.
     * @param {Message[]} messages
     * @param {{responseId: string, isUpdate: boolean, retainsResult: boolean}} options
     * @returns {LogRecord}
     */
    toRecord(messages: Message[], { responseId, isUpdate, retainsResult }: {
        responseId: string;
        isUpdate: boolean;
        retainsResult: boolean;
    }): LogRecord;
    /**
     * Return the number of JSON values that the chat would store with `messages` as its conversation.
     * @param {Message[]} messages
     */
    countValuesWith(messages: Message[]): number;
    /**
     * Return whether `result` must be read to the end of its response before a record is applied.
     * @param {LogRecord} record
     */
    retainsResult(record: LogRecord): boolean;
    /**
     * Apply the next record of the log.
     * @param {LogRecord | CompactionRecord} record
     */
    apply(record: LogRecord | CompactionRecord): void;
}
/**
 * @param {LogRecord} request The record that has started the response.
 * @param {Message} initial The message that the response has extended.
 * @param {Message} result
 * @param {Chunk} terminal
 * @returns {CompactionRecord}
 */
export declare function toCompactionRecord({ responseId, retained }: LogRecord, initial: Message, result: Message, terminal: Chunk): CompactionRecord;
