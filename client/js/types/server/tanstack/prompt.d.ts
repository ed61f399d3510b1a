import type { Message, Part } from "./transcript.js";
/** @import { Message, Part } from "./transcript.js" */
export declare const UNANSWERED_CALL_ERROR = "The tool call was interrupted.";
/**
 * Return a copy of the messages for the model.
 * @param {Message[]} messages
 */
export declare function toPrompt(messages: Message[]): Message[];
/**
 * Return whether a part is a tool call that the provider executes. pydantic-ai marks one only in its ID.
 * @param {Part} part
 */
export declare function isHostedCall(part: Part): boolean;
