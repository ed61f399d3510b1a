/** How long a response may be silent. Multiplexed reads and chat backends send a comment every 5 seconds. */
export declare const SILENCE_TIMEOUT_MS = 13000;
/**
 * Send a read that is not live. It fails with a `TypeError`, as after any network error, if the server is silent.
 * @param {(init: RequestInit) => Promise<Response>} send
 * @param {RequestInit} init
 */
export declare function sendWithTimeouts(send: (init: RequestInit) => Promise<Response>, init: RequestInit): Promise<Response>;
/**
 * Return a successful response with a body that fails with a `TypeError` if the server is silent.
 * @param {Response} response
 */
export declare function withSilenceTimeout(response: Response): Response;
