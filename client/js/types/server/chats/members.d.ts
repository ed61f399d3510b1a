import { RequestError } from "./errors.js";
/** Another member's answer is in progress. Nothing was stored. Try again when that answer has ended. */
export declare class ChatBusyError extends RequestError {
    constructor();
}
/** A request would continue another member's answer. */
export declare class ForeignAnswerError extends RequestError {
    constructor();
}
/**
 * Return whether a response belongs to a user. One that was stored without a user belongs to every member.
 * @param {string | undefined} storedUser
 * @param {string} user
 */
export declare function isOwnResponse(storedUser: string | undefined, user: string): boolean;
