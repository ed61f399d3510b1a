import type { UIMessage } from "ai";
/** @import { UIMessage } from "ai" */
/** The answers that the user has stopped. A page names the answers that it requests, so it can stop unseen ones. */
export declare class PendingStop {
    #private;
    /** The ID of the last response for which the backend has received a stop. */
    deliveredId: string;
    get isPending(): boolean;
    /** @param {string} answerId */
    recordRequest(answerId: string): void;
    /** @param {UIMessage | undefined} answer The newest answer that the page knows of. */
    recordStop(answer: UIMessage | undefined): void;
    /**
     * Return the ID of the response to stop, if there is one.
     * @param {UIMessage | undefined} answer The newest answer that the page knows of.
     */
    findResponseId(answer: UIMessage | undefined): string | undefined;
    clear(): void;
}
