import type { Chunk, Message, Part } from "./messages.js";
/** @import { Chunk, Message, Part } from "./messages.js" */
export declare const INTERRUPTED_TOOL_TEXT = "The tool call was interrupted.";
/** @param {Part} part */
export declare const isTool: (part: Part) => any;
/**
 * Return whether a part is a tool call without any result.
 * @param {Part} part
 */
export declare const isPendingTool: (part: Part) => any;
/**
 * Return whether a part is a tool call without a final result.
 * @param {Part} part
 */
export declare const isUnfinishedTool: (part: Part) => any;
/** An observer of an answer's chunks that knows whether an interruption would leave provider state unfinished. */
export declare class StepTracker {
    #private;
    /** @param {Chunk} chunk */
    observe({ type, providerMetadata, providerExecuted }: Chunk): void;
    /**
     * Return the chunk that marks the current step as interrupted, if it needs one.
     * @returns {Chunk[]}
     */
    toMarkers(): Chunk[];
}
/**
 * Return the AI SDK's messages without the unfinished state of interrupted answers, which providers reject. Pass the
 * result to `convertToModelMessages`, and do not store it. `createChatHandler` does this by itself.
 * @template {{role: string, parts: object[]}} T
 * @param {T[]} messages UI messages. They are not modified. The calls of the last one may still wait for a result.
 * @returns {T[]}
 */
export declare function repairUIMessages<T extends {
    role: string;
    parts: object[];
}>(messages: T[]): T[];
/**
 * Return the messages without the unfinished state of interrupted answers, and without those that have no content.
 *
 * A marker follows the calls of each step that has lost provider state. `addContinuationRequests` removes it.
 * @template {{role: string, parts: object[]}} T
 * @param {T[]} messages
 * @returns {T[]}
 */
export declare function repairMessages<T extends {
    role: string;
    parts: object[];
}>(messages: T[]): T[];
/**
 * Add a user message wherever the model continues, or has continued, its own interrupted output.
 *
 * Some providers reject a prompt that ends with the assistant's output, or with a call that has lost its reasoning.
 * Later prompts must repeat the added message, because Anthropic rejects any change before a signed thinking block.
 * @param {Message[]} messages
 * @returns {Message[]}
 */
export declare function addContinuationRequests(messages: Message[]): Message[];
