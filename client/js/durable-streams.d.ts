export type Options = {
    /**
     * The stream root, such as `https://example.com/v1/stream/`, or the
     * roots of several nodes or gateways of one deployment.
     */
    url: string | URL | (string | URL)[];
    /**
     * Returns a bearer token for requests that have no
     * credentials of their own. It is called before the first request, and again when the server responds with 401.
     * `null` means that the user is logged out, and ends the reads with status 401. After any other result that is not
     * an accepted token, an exception, or 5 seconds without a result, live reads wait and call it again.
     */
    token?: () => string | null | Promise<string | null>;
    /**
     * The default for the `credentials` option of `fetch`.
     */
    credentials?: RequestCredentials;
    /**
     * Receives each failure that is being retried. By default, it is logged.
     */
    onRetry?: (error: Error) => void;
    /**
     * Receives each new state of the connection.
     */
    onStateChange?: (state: ConnectionState) => void;
    /**
     * Sends the requests. The default is the global `fetch` at the time of `connect`.
     */
    fetch?: typeof fetch;
};
export type ConnectionState = "idle" | "connecting" | "connected" | "reconnecting" | "logged-out";
export type FollowOptions = {
    /**
     * `data` (the default) reports streams and their data, `streams`
     * omits the data, and `changes` reports only later changes, as `changed` and `deleted` events.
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
export type FollowStreamOptions = {
    /**
     * Where to start: `-1` (the default), `now`, or the `offset` of an earlier event.
     */
    offset?: string;
    /**
     * Ends the iteration.
     */
    signal?: AbortSignal;
};
export type StreamEvent = {
    type: "data";
    path: string;
    data: unknown[] | string | Uint8Array;
    offset: string;
} | {
    type: "closed";
    path: string;
};
export type PrefixEvent = StreamEvent | {
    type: "created";
    path: string;
    contentType: string;
    metadata: Record<string, unknown>;
} | {
    type: "changed";
    path: string;
    contentType: string;
    metadata: Record<string, unknown>;
    closed: boolean;
    leaseExpired: boolean;
} | {
    type: "deleted";
    path: string;
} | {
    type: "error";
    path: string;
    error: ReadError;
} | {
    type: "listed";
};
export type JobState = {
    status: "pending" | "running" | "interrupted" | "completed" | "failed" | "cancelled";
    /**
     * The number of the latest attempt, or 0 before the first one.
     */
    attempt: number;
    /**
     * The output of the latest attempt that has started.
     */
    messages: unknown[];
    /**
     * The offset up to which the stream has been read.
     */
    offset: string;
};
export type FollowJobOptions = {
    /**
     * A state that an earlier call has yielded. The default is the start of the stream.
     */
    resume?: JobState;
    /**
     * Ends the iteration.
     */
    signal?: AbortSignal;
};
export type ListOptions = {
    /**
     * Reverses the path order, which puts the newest streams first if IDs sort by time.
     */
    descending?: boolean;
    /**
     * The `next` of the previous page, or the path after which to continue.
     */
    after?: string;
    /**
     * The maximum size of the page, from 1 to 1,000. The default is 100.
     */
    limit?: number;
    /**
     * Aborts the request.
     */
    signal?: AbortSignal;
};
export type FollowNewestOptions = {
    /**
     * The size of the page, from 1 to 1,000. The default is 50.
     */
    limit?: number;
    /**
     * Ends the iteration.
     */
    signal?: AbortSignal;
};
export type ListedStream = {
    path: string;
    contentType: string;
    firstOffset: string;
    nextOffset: string;
    closed: boolean;
    sizeBytes: number;
    metadata: Record<string, unknown>;
    metadataVersion: string;
    createdAt: string;
    lastAppendAt?: string;
    leaseExpired?: boolean;
    ttlSeconds?: number;
    expiresAt?: string;
    forkedFrom?: string;
    forkOffset?: string;
    forkCount?: number;
    shard?: number;
};
export type Listing = {
    streams: ListedStream[];
    next?: string;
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
    /**
     *   Yields the events of one stream until it is closed. Throws a `ReadError` if it is missing, deleted or forbidden.
     */
    followStream: (path: string, options?: FollowStreamOptions) => AsyncGenerator<StreamEvent, void, void>;
    /**
     * Yields the
     * state of a job that the Python SDK's `Stream.attempt` writes, after each change. Ends like `followStream`.
     */
    followJob: (path: string, options?: FollowJobOptions) => AsyncGenerator<JobState, void, void>;
    /**
     * Returns one page of the streams whose
     * path starts with `prefix`. Throws a `ReadError` if the server responds with an error.
     */
    list: (prefix: string, options?: ListOptions) => Promise<Listing>;
    /**
     *   Yields the first page of the descending listing, and again after one of its streams is created, deleted or closed,
     *   or gets new metadata. An append causes no update. Throws a `ReadError` if the server refuses the prefix.
     */
    followNewest: (prefix: string, options?: FollowNewestOptions) => AsyncGenerator<ListedStream[], void, void>;
    /**
     * The current state.
     */
    state: ConnectionState;
};
/**
 * @typedef {object} Options
 * @property {string | URL | (string | URL)[]} url The stream root, such as `https://example.com/v1/stream/`, or the
 *   roots of several nodes or gateways of one deployment.
 * @property {() => string | null | Promise<string | null>} [token] Returns a bearer token for requests that have no
 *   credentials of their own. It is called before the first request, and again when the server responds with 401.
 *   `null` means that the user is logged out, and ends the reads with status 401. After any other result that is not
 *   an accepted token, an exception, or 5 seconds without a result, live reads wait and call it again.
 * @property {RequestCredentials} [credentials] The default for the `credentials` option of `fetch`.
 * @property {(error: Error) => void} [onRetry] Receives each failure that is being retried. By default, it is logged.
 * @property {(state: ConnectionState) => void} [onStateChange] Receives each new state of the connection.
 * @property {typeof fetch} [fetch] Sends the requests. The default is the global `fetch` at the time of `connect`.
 */
/**
 * The state of the live reads. It is `idle` if there are none, and `reconnecting` while a failure delays any of them.
 * @typedef {"idle" | "connecting" | "connected" | "reconnecting" | "logged-out"} ConnectionState
 */
/**
 * @typedef {object} FollowOptions
 * @property {"data" | "streams" | "changes"} [include] `data` (the default) reports streams and their data, `streams`
 *   omits the data, and `changes` reports only later changes, as `changed` and `deleted` events.
 * @property {"-1" | "now"} [offset] Where to start in the streams that already exist. The default is `-1`.
 * @property {AbortSignal} [signal] Ends the iteration.
 */
/**
 * @typedef {object} FollowStreamOptions
 * @property {string} [offset] Where to start: `-1` (the default), `now`, or the `offset` of an earlier event.
 * @property {AbortSignal} [signal] Ends the iteration.
 */
/**
 * An event of a stream. `data` is an array of messages for JSON, a string for `text/*`, and otherwise bytes.
 * @typedef {{type: "data", path: string, data: unknown[] | string | Uint8Array, offset: string}
 *   | {type: "closed", path: string}} StreamEvent
 */
/**
 * An event under a prefix.
 * @typedef {StreamEvent
 *   | {type: "created", path: string, contentType: string, metadata: Record<string, unknown>}
 *   | {type: "changed", path: string, contentType: string, metadata: Record<string, unknown>, closed: boolean,
 *       leaseExpired: boolean}
 *   | {type: "deleted", path: string}
 *   | {type: "error", path: string, error: ReadError}
 *   | {type: "listed"}} PrefixEvent
 */
/**
 * The status and the output of a job. It is `interrupted` while it waits for a retry.
 * @typedef {object} JobState
 * @property {"pending" | "running" | "interrupted" | "completed" | "failed" | "cancelled"} status
 * @property {number} attempt The number of the latest attempt, or 0 before the first one.
 * @property {unknown[]} messages The output of the latest attempt that has started.
 * @property {string} offset The offset up to which the stream has been read.
 */
/**
 * @typedef {object} FollowJobOptions
 * @property {JobState} [resume] A state that an earlier call has yielded. The default is the start of the stream.
 * @property {AbortSignal} [signal] Ends the iteration.
 */
/**
 * @typedef {object} ListOptions
 * @property {boolean} [descending] Reverses the path order, which puts the newest streams first if IDs sort by time.
 * @property {string} [after] The `next` of the previous page, or the path after which to continue.
 * @property {number} [limit] The maximum size of the page, from 1 to 1,000. The default is 100.
 * @property {AbortSignal} [signal] Aborts the request.
 */
/**
 * @typedef {object} FollowNewestOptions
 * @property {number} [limit] The size of the page, from 1 to 1,000. The default is 50.
 * @property {AbortSignal} [signal] Ends the iteration.
 */
/**
 * A stream in a listing. The times are RFC 3339 strings.
 * @typedef {{path: string, contentType: string, firstOffset: string, nextOffset: string, closed: boolean,
 *   sizeBytes: number, metadata: Record<string, unknown>, metadataVersion: string, createdAt: string,
 *   lastAppendAt?: string, leaseExpired?: boolean, ttlSeconds?: number, expiresAt?: string, forkedFrom?: string,
 *   forkOffset?: string, forkCount?: number, shard?: number}} ListedStream
 */
/**
 * One page of a listing. Only the last page lacks `next`.
 * @typedef {{streams: ListedStream[], next?: string}} Listing
 */
/**
 * @typedef {object} Connection
 * @property {typeof fetch} fetch Like the global `fetch`, but live reads under the stream root share one request.
 * @property {(prefix: string, options?: FollowOptions) => AsyncGenerator<PrefixEvent, void, void>} follow Yields the
 *   events of all streams whose path starts with `prefix`. Throws a `ReadError` if the server refuses the prefix.
 * @property {(path: string, options?: FollowStreamOptions) => AsyncGenerator<StreamEvent, void, void>} followStream
 *   Yields the events of one stream until it is closed. Throws a `ReadError` if it is missing, deleted or forbidden.
 * @property {(path: string, options?: FollowJobOptions) => AsyncGenerator<JobState, void, void>} followJob Yields the
 *   state of a job that the Python SDK's `Stream.attempt` writes, after each change. Ends like `followStream`.
 * @property {(prefix: string, options?: ListOptions) => Promise<Listing>} list Returns one page of the streams whose
 *   path starts with `prefix`. Throws a `ReadError` if the server responds with an error.
 * @property {(prefix: string, options?: FollowNewestOptions) => AsyncGenerator<ListedStream[], void, void>} followNewest
 *   Yields the first page of the descending listing, and again after one of its streams is created, deleted or closed,
 *   or gets new metadata. An append causes no update. Throws a `ReadError` if the server refuses the prefix.
 * @property {ConnectionState} state The current state.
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
