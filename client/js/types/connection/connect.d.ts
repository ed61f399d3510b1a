import type { FollowJobOptions, JobState } from "./job.js";
import type { LogCursor, LogOptions, LogPage, LogUpdate } from "./job-log.js";
import type { FollowNewestOptions, ListOptions, ListedStream, Listing } from "./listing.js";
import type { FollowOptions, PrefixEvent } from "./prefix.js";
import type { FollowStreamOptions, StreamEvent } from "./stream.js";
export type Options = {
    /**
     * The stream root, such as `https://example.com/v1/stream/`, or the
     * roots of several nodes or gateways of one deployment.
     */
    url: string | URL | (string | URL)[];
    /**
     * Returns a bearer token for requests that have no
     * credentials of their own. It is called before the first request, and again after a 401 or a 403.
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
export type Connection = {
    /**
     * Like the global `fetch`, but live reads under the stream root share one request.
     */
    fetch: typeof fetch;
    /**
     * Yields the
     * events of all streams whose path starts with `prefix`. Throws a `ReadError` if the server refuses the prefix, if the
     * `live-reads` limit keeps a stream from being read for 55 seconds, or if a browser has too few connections.
     */
    follow: (prefix: string, options?: FollowOptions) => AsyncGenerator<PrefixEvent, void, void>;
    /**
     *   Yields the events of one stream until it is closed. Throws a `ReadError` if it is missing, deleted or forbidden.
     */
    followStream: (path: string, options?: FollowStreamOptions) => AsyncGenerator<StreamEvent, void, void>;
    /**
     * Yields the
     * state of a job that the Python SDK's `Stream.attempt` writes, until the job ends. Throws like `followStream`.
     */
    followJob: (path: string, options?: FollowJobOptions) => AsyncGenerator<JobState, void, void>;
    /**
     * Yields the status
     * of a job with the last lines of its latest attempt's log, and then each change. Ends like `followJob`.
     */
    followLog: (path: string, options?: LogOptions) => AsyncGenerator<LogUpdate, void, void>;
    /**
     * Returns the lines
     * before the `earlier` of an update or of another page. They belong to the same attempt.
     */
    readLog: (path: string, before: LogCursor, options?: LogOptions) => Promise<LogPage>;
    /**
     * Returns one page of the streams whose
     * path starts with `prefix`. Throws a `ReadError` if the server responds with an error.
     */
    list: (prefix: string, options?: ListOptions) => Promise<Listing>;
    /**
     *   Yields the first page of the descending listing, and again after one of its streams is created, deleted or closed,
     *   or gets new metadata or a job marker. Other appends cause no update.
     *   Throws a `ReadError` if the server refuses the prefix.
     */
    followNewest: (prefix: string, options?: FollowNewestOptions) => AsyncGenerator<ListedStream[], void, void>;
    /**
     * The current state.
     */
    state: ConnectionState;
};
/** @import { FollowJobOptions, JobState } from "./job.js" */
/** @import { LogCursor, LogOptions, LogPage, LogUpdate } from "./job-log.js" */
/** @import { FollowNewestOptions, ListOptions, ListedStream, Listing } from "./listing.js" */
/** @import { FollowOptions, PrefixEvent } from "./prefix.js" */
/** @import { FollowStreamOptions, StreamEvent } from "./stream.js" */
/**
 * @typedef {object} Options
 * @property {string | URL | (string | URL)[]} url The stream root, such as `https://example.com/v1/stream/`, or the
 *   roots of several nodes or gateways of one deployment.
 * @property {() => string | null | Promise<string | null>} [token] Returns a bearer token for requests that have no
 *   credentials of their own. It is called before the first request, and again after a 401 or a 403.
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
 * @typedef {object} Connection
 * @property {typeof fetch} fetch Like the global `fetch`, but live reads under the stream root share one request.
 * @property {(prefix: string, options?: FollowOptions) => AsyncGenerator<PrefixEvent, void, void>} follow Yields the
 *   events of all streams whose path starts with `prefix`. Throws a `ReadError` if the server refuses the prefix, if the
 *   `live-reads` limit keeps a stream from being read for 55 seconds, or if a browser has too few connections.
 * @property {(path: string, options?: FollowStreamOptions) => AsyncGenerator<StreamEvent, void, void>} followStream
 *   Yields the events of one stream until it is closed. Throws a `ReadError` if it is missing, deleted or forbidden.
 * @property {(path: string, options?: FollowJobOptions) => AsyncGenerator<JobState, void, void>} followJob Yields the
 *   state of a job that the Python SDK's `Stream.attempt` writes, until the job ends. Throws like `followStream`.
 * @property {(path: string, options?: LogOptions) => AsyncGenerator<LogUpdate, void, void>} followLog Yields the status
 *   of a job with the last lines of its latest attempt's log, and then each change. Ends like `followJob`.
 * @property {(path: string, before: LogCursor, options?: LogOptions) => Promise<LogPage>} readLog Returns the lines
 *   before the `earlier` of an update or of another page. They belong to the same attempt.
 * @property {(prefix: string, options?: ListOptions) => Promise<Listing>} list Returns one page of the streams whose
 *   path starts with `prefix`. Throws a `ReadError` if the server responds with an error.
 * @property {(prefix: string, options?: FollowNewestOptions) => AsyncGenerator<ListedStream[], void, void>} followNewest
 *   Yields the first page of the descending listing, and again after one of its streams is created, deleted or closed,
 *   or gets new metadata or a job marker. Other appends cause no update.
 *   Throws a `ReadError` if the server refuses the prefix.
 * @property {ConnectionState} state The current state.
 */
/**
 * Create a connection. It holds a request open only while something is being read, so it needs no closing.
 * @param {Options} options
 * @returns {Connection}
 */
export declare function connect(options: Options): Connection;
