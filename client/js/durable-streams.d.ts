export type Options = {
    /**
     * The stream root, such as `https://example.com/v1/stream/`, or the
     * roots of several nodes or gateways of one deployment.
     */
    url: string | URL | (string | URL)[];
    /**
     * Returns a bearer token for requests that have no
     * credentials of their own. It is called before the first request, and again when the server responds with 401.
     */
    token?: () => string | null | Promise<string | null>;
    /**
     * The default for the `credentials` option of `fetch`.
     */
    credentials?: RequestCredentials;
    /**
     * Receives each failure that is being retried. By default, only exceeded
     * limits are logged.
     */
    onRetry?: (error: Error) => void;
    /**
     * Sends the requests. The default is the global `fetch` at the time of `connect`.
     */
    fetch?: typeof fetch;
};
export type FollowOptions = {
    /**
     * `data` (the default) reports streams and their data, `streams`
     * omits the data, and `changes` also omits the streams that already exist.
     */
    include?: "data" | "streams" | "changes";
    /**
     * Where to start in the streams that already exist. The default is `-1`.
     */
    offset?: "-1" | "now";
    /**
     * Ends the iteration.
     */
    signal?: AbortSignal;
};
export type PrefixEvent = {
    type: "created";
    path: string;
    contentType: string;
    metadata: Record<string, unknown>;
} | {
    type: "data";
    path: string;
    data: unknown[] | string | Uint8Array;
    offset: string;
} | {
    type: "closed" | "deleted";
    path: string;
} | {
    type: "error";
    path: string;
    error: ReadError;
} | {
    type: "listed";
};
export type Connection = {
    /**
     * Like the global `fetch`, but live reads under the stream root share one request.
     */
    fetch: typeof fetch;
    /**
     * Yields the
     * events of all streams whose path starts with `prefix`. Throws a `ReadError` if the server refuses the prefix.
     */
    follow: (prefix: string, options?: FollowOptions) => AsyncGenerator<PrefixEvent, void, void>;
};
/**
 * @typedef {object} Options
 * @property {string | URL | (string | URL)[]} url The stream root, such as `https://example.com/v1/stream/`, or the
 *   roots of several nodes or gateways of one deployment.
 * @property {() => string | null | Promise<string | null>} [token] Returns a bearer token for requests that have no
 *   credentials of their own. It is called before the first request, and again when the server responds with 401.
 * @property {RequestCredentials} [credentials] The default for the `credentials` option of `fetch`.
 * @property {(error: Error) => void} [onRetry] Receives each failure that is being retried. By default, only exceeded
 *   limits are logged.
 * @property {typeof fetch} [fetch] Sends the requests. The default is the global `fetch` at the time of `connect`.
 */
/**
 * @typedef {object} FollowOptions
 * @property {"data" | "streams" | "changes"} [include] `data` (the default) reports streams and their data, `streams`
 *   omits the data, and `changes` also omits the streams that already exist.
 * @property {"-1" | "now"} [offset] Where to start in the streams that already exist. The default is `-1`.
 * @property {AbortSignal} [signal] Ends the iteration.
 */
/**
 * An event under a prefix. `data` is an array of messages for JSON, a string for `text/*`, and otherwise bytes.
 * @typedef {{type: "created", path: string, contentType: string, metadata: Record<string, unknown>}
 *   | {type: "data", path: string, data: unknown[] | string | Uint8Array, offset: string}
 *   | {type: "closed" | "deleted", path: string}
 *   | {type: "error", path: string, error: ReadError}
 *   | {type: "listed"}} PrefixEvent
 */
/**
 * @typedef {object} Connection
 * @property {typeof fetch} fetch Like the global `fetch`, but live reads under the stream root share one request.
 * @property {(prefix: string, options?: FollowOptions) => AsyncGenerator<PrefixEvent, void, void>} follow Yields the
 *   events of all streams whose path starts with `prefix`. Throws a `ReadError` if the server refuses the prefix.
 */
/** An error that the server reported for a read. */
export declare class ReadError extends Error {
    status: number;
    code: string;
    /** @param {{status: number, code?: string, message?: string}} fields */
    constructor({ status, code, message }: {
        status: number;
        code?: string;
        message?: string;
    });
}
/**
 * Create a connection. It holds a request open only while something is being read, so it needs no closing.
 * @param {Options} options
 * @returns {Connection}
 */
export declare function connect(options: Options): Connection;
export type Health = {
    deadline: number;
    unavailableSince: Map<string, number>;
};
export type Control = {
    streamNextOffset: string;
    streamCursor?: string;
    upToDate?: boolean;
    streamClosed?: boolean;
};
export type Page = {
    payload: string;
    control: Control;
};
