/** How long a response may be silent. Multiplexed reads and chat backends send a comment every 5 seconds. */
export declare const SILENCE_TIMEOUT_MS = 13000;
/**
 * Send a request. It fails with a `TypeError`, as after any network error, if the server is silent.
 * @param {(init: RequestInit) => Promise<Response>} send
 * @param {RequestInit} init
 * @param {object} options
 * @param {number} options.responseMs How long to wait for the response, in addition to the time for the upload.
 * @param {number} [options.silenceMs] How long to wait for each part of the response's body.
 * @param {() => void} options.onTimeout
 */
export declare function sendWithTimeouts(send: (init: RequestInit) => Promise<Response>, init: RequestInit, { responseMs, silenceMs, onTimeout }: {
    responseMs: number;
    silenceMs?: number;
    onTimeout: () => void;
}): Promise<Response>;
/**
 * Make a browser close its idle connections to a server, if they are dead.
 *
 * After one connection has died, the idle ones are probably dead too, and each would cost a retry another timeout.
 * A browser closes the connection of an aborted request, so this function sends a short-lived request on each.
 * Node.js closes its idle connections after a few seconds.
 * @param {typeof fetch} send
 * @param {string} url Any URL of the server.
 * @param {RequestCredentials} [credentials] Requests with and without credentials use separate connections.
 */
export declare function closeDeadConnections(send: typeof fetch, url: string, credentials?: RequestCredentials): void;
