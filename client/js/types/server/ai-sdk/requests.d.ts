import type { Change } from "../chats/references.js";
import type { Message } from "./messages.js";
import type { Transcript } from "./transcript.js";
export type RequestFields = {
    message?: Message;
    trigger?: string;
    messageId?: string | null;
    answerId?: string | null;
    lastResponseId?: string | null;
};
export type ChatRequest = RequestFields & {
    messages: Message[];
};
export declare const STALE_TEXT = "The chat was changed in another tab. Reload the page and try again.";
/**
 * Return a request of the AI SDK, with a lone `message` as its `messages`.
 * @param {Record<string, any>} body
 * @returns {RequestFields & Change<Message>}
 * @throws {RequestError} The request is invalid.
 */
export declare function parseRequest(body: Record<string, any>): RequestFields & Change<Message>;
/**
 * Return the messages after a request. The last one is the assistant message that the response extends.
 * @param {Transcript} transcript
 * @param {RequestFields & Change<Message>} change
 * @param {string} responseId The ID of the new response.
 * @param {string[]} clientTools The names of the tools whose results the page may supply.
 * @returns {Message[]}
 * @throws {RequestError} The request is based on an outdated copy of the chat, or supplies what only the backend may.
 */
export declare function applyRequest(transcript: Transcript, change: RequestFields & Change<Message>, responseId: string, clientTools: string[]): Message[];
/**
 * Return copies of the user messages in a conversation that the chat has never stored. A transcript forgets no version,
 * so a commit that is retried after a concurrent change has no further such messages.
 * @param {Transcript} transcript
 * @param {Message[]} conversation
 */
export declare function findNewMessages(transcript: Transcript, conversation: Message[]): Message[];
/**
 * Return the messages to store for the result of the backend's update function.
 * @param {Transcript} transcript
 * @param {Message[]} updated
 * @param {string} updateId
 * @throws {RequestError} The result is not a list of messages that pages can load and send back.
 */
export declare function applyUpdate(transcript: Transcript, updated: Message[], updateId: string): Message[];
/**
 * Return the messages for the model.
 * @param {Message[]} conversation
 */
export declare function toPrompt(conversation: Message[]): Message[];
