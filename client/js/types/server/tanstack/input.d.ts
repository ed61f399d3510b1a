import type { Event } from "./events.js";
import type { Resolution } from "./requests.js";
import type { Message, Part, Transcript } from "./transcript.js";
/**
 * Return the message to store for a page's question. An echo of a stored version keeps all fields of that version.
 * @param {Message} sent
 * @param {Message[]} versions The stored versions of the message, newest first.
 * @returns {Message}
 * @throws {RequestError} The question has the ID of an answer, or a part that only the backend may supply.
 */
export declare function resolveQuestion(sent: Message, versions: Message[]): Message;
/**
 * Return the `content` and the `metadata` to store for the result of a client tool.
 * @param {Partial<Part>} result
 */
export declare function toAllowedResult({ content, metadata }: Partial<Part>): {
    content: string;
    metadata: {
        tanstack: {
            toolResultKind: string;
        };
    };
} | {
    metadata?: undefined;
    content: string;
};
/**
 * Return the `resume` option of `chat()`. The description of each interrupt comes from the store.
 * @param {Transcript} transcript
 * @param {Resolution[]} resume The answers of a request that `planRequest` has accepted.
 * @returns {Resolution[]}
 */
export declare function resolveResume({ interrupts }: Transcript, resume: Resolution[]): Resolution[];
/**
 * Return the number of JSON values that an event counts against the chat's limit. Only the types of events that can
 * carry a page's values count, so the length of an answer does not matter.
 * @param {Event} event
 */
export declare function countEventValues(event: Event): number;
/**
 * Count the JSON values of a tool's output. Each load parses an output that is JSON text.
 * @param {unknown} output
 */
export declare function countOutputValues(output: unknown): number;
