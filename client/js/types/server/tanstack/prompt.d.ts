import type { Message } from "./transcript.js";
/** @import { Message, Part } from "./transcript.js" */
export declare const UNANSWERED_CALL_ERROR = "The tool call was interrupted.";
/**
 * Return a copy of the messages for the model.
 * @param {Message[]} messages
 */
export declare function toPrompt(messages: Message[]): Message[];
