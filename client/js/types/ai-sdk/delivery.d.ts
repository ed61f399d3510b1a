import type { UIMessageChunk } from "ai";
import type { Conversation } from "./conversation.js";
import type { OpenResponse } from "./routes.js";
export type DeliveryState = "open" | "complete" | "aborted" | "broken" | "cancelled";
/**
 * - `open`: The `Chat` is waiting for chunks.
 * - `complete`: It has received the end of the response.
 * - `aborted`: It has stopped reading, as after `stop()`.
 * - `broken`: The connection has failed.
 * - `cancelled`: The adapter has ended the delivery.
 * @typedef {"open" | "complete" | "aborted" | "broken" | "cancelled"} DeliveryState
 */
/** A stream for a `Chat`, which exists before its response begins, and can be ended at any time. */
export declare class Delivery {
    #private;
    answerId: string;
    /** It buffers nothing, so that no chunk of a cancelled response reaches the page. */
    stream: ReadableStream<UIMessageChunk>;
    /** @type {DeliveryState} */
    state: DeliveryState;
    /** The ID of the response, once that has begun. */
    responseId: string;
    /**
     * @param {string} answerId The ID of the message that the response writes.
     * @param {Conversation} conversation It learns of each chunk.
     */
    constructor(answerId: string, conversation: Conversation);
    /** @param {AbortSignal | undefined} signal The signal that the `Chat` has passed to its transport. */
    abortOn(signal: AbortSignal | undefined): void;
    /**
     * Deliver a response, or close it if the delivery has already ended.
     * @param {OpenResponse} response
     */
    begin({ answer, start, reader }: OpenResponse): void;
    /** @param {Error} error The error for the `Chat` to show. With the default, it becomes ready instead. */
    cancel(error?: Error): void;
}
