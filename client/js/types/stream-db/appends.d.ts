import type { Connection } from "../connection/connect.js";
/** @import { Connection } from "../connection/connect.js" */
/**
 * Return options for the official `DurableStream` that make its `append` idempotent.
 *
 * The client sends one append at a time, and repeats it after a failure. A repeated append without producer headers
 * could overwrite a newer change of another user. Each append starts a new epoch, because after an error the page
 * cannot know whether a sequence number was used.
 * @param {Connection} connection
 */
export declare function createAppendOptions(connection: Connection): {
    fetch: (input: RequestInfo | URL, init?: RequestInit) => Promise<Response>;
    backoffOptions: {
        initialDelay: number;
        maxDelay: number;
        multiplier: number;
    };
};
