import type { UIMessage, UIMessageChunk } from "ai";
/**
 * Return a text that identifies the version of a message. An answer keeps its version while its response extends it.
 * @param {{role: string, parts: Record<string, unknown>[], metadata?: any}} message
 * @returns {string | undefined}
 */
export declare function versionOf({ role, parts, metadata }: {
    role: string;
    parts: Record<string, unknown>[];
    metadata?: any;
}): string | undefined;
/** The stored versions of one chat's messages, including those that have left the conversation. */
export declare class StoredVersions {
    #private;
    /** @param {UIMessage} message The newest stored version of a message. */
    record(message: UIMessage): void;
    /** @param {string} id A stored message whose content is unknown. */
    recordId(id: string): void;
    /**
     * Record a chunk of an answer. A result that comes from the backend is not a change by the page.
     * @param {string} answerId
     * @param {UIMessageChunk} chunk
     */
    recordChunk(answerId: string, chunk: UIMessageChunk): void;
    /** @param {string} id */
    hasId(id: string): boolean;
    /** @param {UIMessage} message */
    hasVersion(message: UIMessage): boolean;
    /**
     * Return whether a message is the newest stored version, and has no tool result or approval that is not stored.
     * @param {UIMessage} message
     */
    isUnchanged(message: UIMessage): boolean;
}
