export declare const NO_STORE: {
    "Cache-Control": string;
};
export declare const UNAVAILABLE_TEXT = "The chat storage is unavailable. Try again.";
/** A request that is invalid or conflicts with the stored chat. The page receives the message. */
export declare class RequestError extends Error {
    /** The HTTP status of the response. */
    status: number;
    /**
     * @param {string} message
     * @param {number} [status]
     */
    constructor(message: string, status?: number);
}
/**
 * Return the response with which `beforeSend` has refused a request, or undefined if it has accepted the request.
 * @param {unknown} result
 * @throws {TypeError} The result is neither. A value such as `false` must not accept a message by accident.
 */
export declare function toRefusal(result: unknown): Response | undefined;
/**
 * Return whether the cluster has rejected a request because the stream does not exist.
 * @param {unknown} error
 */
export declare function isMissing(error: unknown): boolean;
/**
 * Throw an error again, unless it means that the stream does not exist.
 * @param {unknown} error
 * @returns {undefined}
 */
export declare function ignoreMissing(error: unknown): undefined;
/**
 * Throw the error of a write again, unless it means that the chat is full or deleted.
 * @param {unknown} error
 */
export declare function ignoreUnwritable(error: unknown): void;
/**
 * Return the response for an error. Throw the error again if it is a fault of the backend, such as a wrong key.
 * @param {unknown} error
 * @param {(error: unknown) => void} onError Receives the cause of an outage.
 */
export declare function toErrorResponse(error: unknown, onError: (error: unknown) => void): Response;
