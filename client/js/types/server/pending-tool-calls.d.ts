/** Follows the chunks of one answer. The AI SDK itself omits a call with incomplete input from a prompt. */
export declare class PendingToolCalls {
    #private;
    /** @param {any} chunk A UI message chunk. */
    observe(chunk: any): void;
    /** Return the chunks that mark the current step as interrupted, and end each call with an error. */
    toEndChunks(): (import("./ai-sdk/messages.js").Chunk | {
        type: string;
        errorText: string;
        toolCallId: string;
    })[];
}
