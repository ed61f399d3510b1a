// The connection: its options, and the assembly of its parts.

import { throwIfAborted } from "./abort.js";
import { parseLiveRead, respond, StreamRead, toInit } from "./fetch.js";
import { followJob, JobReader } from "./job.js";
import { followLog, readLog } from "./job-log.js";
import { ChangeTracker, followNewest, list } from "./listing.js";
import { MissingRouteDetector } from "./missing-route.js";
import { Multiplexer } from "./multiplexer.js";
import { PrefixRead } from "./prefix.js";
import { iterate } from "./read.js";
import { EventRead } from "./stream.js";
import { TRANSPORT, Transport } from "./transport.js";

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
export function connect(options) {
  return createConnection(options, new MissingRouteDetector());
}

/**
 * Create a connection that shares its knowledge of the server with another client.
 * @internal
 * @param {Options} options
 * @param {MissingRouteDetector} missingRoutes
 * @returns {Connection}
 */
export function createConnection(options, missingRoutes) {
  const transport = new Transport(options, missingRoutes);
  /** @type {Set<StreamRead>} The reads that wait for their caller's next request. */
  const idleReads = new Set();

  /**
   * Return the key of a set of credentials, and a function that returns a multiplexer for them. Any header may be one.
   * @param {Headers} headers
   */
  function groupBy(headers, credentials = options.credentials) {
    const key = JSON.stringify([credentials, ...headers]);
    /** @param {number} entryBytes The size of an entry that must fit. */
    function getMultiplexer(entryBytes) {
      const existing = [...transport.multiplexers].find((each) => each.key === key && each.hasRoomFor(entryBytes));
      return existing ?? new Multiplexer(transport, key, { headers, credentials });
    }
    return { key, getMultiplexer };
  }

  /** @type {Connection["fetch"]} */
  async function multiplexedFetch(input, init = {}) {
    const url = transport.toRelative(input instanceof Request ? input.url : input);
    if (url === undefined) return transport.fetch(input, init);
    if (input instanceof Request) init = await toInit(new Request(input, init));
    const live = Date.now() < transport.fallbackUntil ? undefined : parseLiveRead(url, init);
    if (!live) return transport.sendWithFailover(url, init);

    throwIfAborted(init.signal);
    const group = groupBy(live.headers, init.credentials);
    const key = `${group.key} ${live.url}`;
    const read =
      [...idleReads].find((idle) => idle.key === key && idle.continuesAt(live.offset)) ??
      new StreamRead(group.getMultiplexer, key, live.url, live.offset);
    const response = await respond(read, idleReads, live.isSse, init.signal);
    return response ?? transport.sendWithFailover(url, init);
  }

  const { getMultiplexer } = groupBy(new Headers());
  /** @type {Connection} */
  const connection = {
    fetch: multiplexedFetch,
    follow: (prefix, { include = "data", offset, signal } = {}) =>
      iterate(new PrefixRead(getMultiplexer, prefix, include, offset), signal),
    followStream: (path, { offset, reportUpToDate, signal } = {}) =>
      iterate(new EventRead(getMultiplexer, path, offset, reportUpToDate), signal),
    followJob: (path, { resume, signal } = {}) =>
      followJob(new JobReader(transport, getMultiplexer, path, signal), resume),
    followLog: (path, { lines, signal } = {}) =>
      followLog(new JobReader(transport, getMultiplexer, path, signal), lines),
    readLog: (path, before, { lines, signal } = {}) =>
      readLog(new JobReader(transport, getMultiplexer, path, signal), before, lines),
    list: (prefix, listOptions) => list(transport, prefix, listOptions),
    followNewest: (prefix, { limit = 50, signal } = {}) =>
      followNewest(transport, new ChangeTracker(getMultiplexer, prefix), limit, signal),
    get state() {
      return transport.state;
    },
  };
  return Object.assign(connection, { [TRANSPORT]: transport });
}
