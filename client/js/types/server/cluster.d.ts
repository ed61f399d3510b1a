export type ClusterOptions = {
    /**
     * The stream root, such as `https://streams.example.com/v1/stream/`,
     * or those of several nodes or gateways. Requests move to the next one when the current one is unavailable.
     */
    url: string | URL | (string | URL)[];
    /**
     * The first entry of `signing.keys` in the cluster's auth file. Unless `token` is
     * given, the backend mints and renews its own token, with the scopes `all:*` and `revoke`.
     */
    signingKey?: string;
    /**
     * The backend's token, or a function that is called
     * before each request and returns a current one.
     */
    token?: string | (() => string | Promise<string>);
    /**
     * Sends the requests. By default, Node.js uses `node:http` or `node:https`, except for
     * live reads, and other runtimes use the global `fetch`. Redirects are not followed.
     */
    fetch?: typeof fetch;
};
export type RequestOptions = {
    query?: Record<string, string>;
    /**
     * An `Authorization` header replaces the backend's token.
     */
    headers?: Record<string, string>;
    /**
     * Its content type is JSON, unless `headers` has another one.
     */
    body?: string | Uint8Array<ArrayBuffer>;
    /**
     * Ends the request and its retries, which then throw the signal's reason.
     */
    signal?: AbortSignal;
    /**
     * How long to retry. The default is 30 seconds. With 0, there is only one attempt.
     */
    timeoutMs?: number;
    /**
     * How long to wait for one complete response. The default is 10 seconds. One
     * turn of a busy event loop counts for at most a third of it.
     */
    attemptTimeoutMs?: number;
};
/**
 * @typedef {object} ClusterOptions
 * @property {string | URL | (string | URL)[]} url The stream root, such as `https://streams.example.com/v1/stream/`,
 *   or those of several nodes or gateways. Requests move to the next one when the current one is unavailable.
 * @property {string} [signingKey] The first entry of `signing.keys` in the cluster's auth file. Unless `token` is
 *   given, the backend mints and renews its own token, with the scopes `all:*` and `revoke`.
 * @property {string | (() => string | Promise<string>)} [token] The backend's token, or a function that is called
 *   before each request and returns a current one.
 * @property {typeof fetch} [fetch] Sends the requests. By default, Node.js uses `node:http` or `node:https`, except for
 *   live reads, and other runtimes use the global `fetch`. Redirects are not followed.
 */
/**
 * @typedef {object} RequestOptions
 * @property {Record<string, string>} [query]
 * @property {Record<string, string>} [headers] An `Authorization` header replaces the backend's token.
 * @property {string | Uint8Array<ArrayBuffer>} [body] Its content type is JSON, unless `headers` has another one.
 * @property {AbortSignal} [signal] Ends the request and its retries, which then throw the signal's reason.
 * @property {number} [timeoutMs] How long to retry. The default is 30 seconds. With 0, there is only one attempt.
 * @property {number} [attemptTimeoutMs] How long to wait for one complete response. The default is 10 seconds. One
 *   turn of a busy event loop counts for at most a third of it.
 */
/** A request that the cluster has rejected or has not answered. */
export declare class ClusterError extends Error {
    /** The HTTP status, or 0 if there was no response. */
    status: number;
    /**
     * The server's error code. It is `unreachable` without a response, `http_error` for a proxy's response, and
     * `outcome_unknown` for a write that may have been stored and is not safe to repeat.
     */
    code: string;
    /** The headers of the response. */
    headers: Headers;
    /** The `error` object in the body of the response. */
    details: Record<string, any>;
    /**
     * @param {string} message
     * @param {{status: number, code: string, headers?: Headers, details?: Record<string, any>, cause?: unknown}} fields
     */
    constructor(message: string, { status, code, headers, details, cause }: {
        status: number;
        code: string;
        headers?: Headers;
        details?: Record<string, any>;
        cause?: unknown;
    });
    /** Whether the same request may succeed later. It may also have taken effect already. */
    get isTemporary(): boolean;
}
/** A backend's connection to a cluster. It holds no resources, so it needs no closing. */
export declare class Cluster {
    #private;
    /**
     * @param {ClusterOptions} options
     * @throws {TypeError} There is no URL, or one is not an absolute HTTP URL.
     */
    constructor(options: ClusterOptions);
    /**
     * Return the URL of a stream, on the node that is currently in use.
     * @param {string} path The stream's path, without percent-encoding. The empty path selects the stream root.
     * @throws {TypeError} The path is invalid.
     */
    urlOf(path: string): string;
    /**
     * The backend's credentials, for the `headers` option of the official packages.
     * @returns {Record<string, () => Promise<string>>}
     */
    get headers(): Record<string, () => Promise<string>>;
    /**
     * Send a request, and repeat it after a broken connection and after the statuses 408, 429 and 5xx. A proxy's 404
     * counts as a 502.
     *
     * An append is never stored twice. Unless it has producer headers, has a condition or closes the stream, it is
     * repeated only if nothing was stored, as after a refused connection or the server's own 503. After a lost response or
     * a proxy's error, it throws with the code `outcome_unknown`. So does a change of a lifetime.
     * @param {string} method
     * @param {string | URL} target A path under the stream root, without percent-encoding, or a `URL` object.
     * @param {RequestOptions} [options]
     * @returns {Promise<Response>} A successful response, whose body has arrived completely.
     * @throws {ClusterError} The cluster has rejected the request, or the timeout has expired.
     */
    request(method: string, target: string | URL, options?: RequestOptions): Promise<Response>;
    /**
     * Revoke every token that was issued to a user before this call. Within five seconds, the user's live reads end.
     * @param {string} subject The `subject` of the user's tokens.
     * @throws {ClusterError} The tokens may still be valid. The backend's token needs the `revoke` scope.
     * @throws {TypeError} The subject is the backend's own.
     */
    logout(subject: string): Promise<void>;
    /**
     * Delete all streams and Yjs documents of a tenant, which ends their live reads and the answers in flight.
     * @param {string} tenant The name that was passed to `tenantPrefix`.
     * @throws {ClusterError} Some streams may remain. Repeat the call.
     */
    deleteTenant(tenant: string): Promise<void>;
}
/**
 * Create a JSON stream unless it exists. An existing stream may have other settings, such as a TTL.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {RequestOptions} [options]
 */
export declare function createJsonStream(cluster: Cluster, path: string, options?: RequestOptions): Promise<void>;
/**
 * Send a HEAD request for a stream, and return the headers of the response.
 * @param {Cluster} cluster
 * @param {string} path
 * @param {RequestOptions} [options]
 * @throws {ClusterError} The request has failed. If the stream is missing, the code is `not_found` or `deleted`.
 */
export declare function headStream(cluster: Cluster, path: string, options?: RequestOptions): Promise<Record<string, string>>;
/**
 * Return the headers that bind an append or a lease request to the current stream at a path. Without them, a stream
 * that was deleted and created again would accept a producer's first batch.
 * @param {Cluster} cluster
 * @param {string} path
 * @returns {Promise<Record<string, string>>}
 * @throws {ClusterError} The stream is missing, the request has failed, or its response has no stream ID.
 */
export declare function readIdentityHeaders(cluster: Cluster, path: string): Promise<Record<string, string>>;
/**
 * Return the error for a response to HEAD from which a writer cannot identify its stream.
 * @param {string} path
 * @param {string} header
 */
export declare function missingHeaderError(path: string, header: string): ClusterError;
