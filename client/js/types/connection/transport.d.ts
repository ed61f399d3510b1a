import type { Connection, ConnectionState, Options } from "./connect.js";
import type { ReadError } from "./errors.js";
import type { MissingRouteDetector } from "./missing-route.js";
import type { Multiplexer } from "./multiplexer.js";
/** @import { Connection, ConnectionState, Options } from "./connect.js" */
/** @import { ReadError } from "./errors.js" */
/** @import { MissingRouteDetector } from "./missing-route.js" */
/** @import { Multiplexer } from "./multiplexer.js" */
/** The key of a connection's transport. It is global, because the connection may come from the bundle on a node. */
export declare const TRANSPORT: unique symbol;
/** The sender of HTTP requests. It chooses the server and adds the token. */
export declare class Transport {
    #private;
    missingRoutes: MissingRouteDetector;
    roots: string[];
    root: string;
    fetch: typeof fetch;
    onRetry: (...data: any[]) => void;
    /** The time until which live reads use plain requests. */
    fallbackUntil: number;
    hasMultiplexed: boolean;
    /** The limit on the entries of one multiplexed request. It is lowered once a large request has been blocked. */
    maxBodyBytes: number;
    /** @type {Set<Multiplexer>} */
    multiplexers: Set<Multiplexer>;
    /**
     * @param {Options} options
     * @param {MissingRouteDetector} missingRoutes
     */
    constructor(options: Options, missingRoutes: MissingRouteDetector);
    /** @returns {ConnectionState} */
    get state(): ConnectionState;
    /** Tell the application if the state has changed. The call is deferred, so that an exception cannot stop a read. */
    reportState(): void;
    /**
     * Pass each new state to another part of this package, until `signal` is aborted.
     * @param {(state: ConnectionState) => void} listener
     * @param {AbortSignal} signal
     */
    watchState(listener: (state: ConnectionState) => void, signal: AbortSignal): void;
    /**
     * Return whether a request with these headers gets its credentials from the application's token function.
     * @param {HeadersInit} [headers]
     */
    usesToken(headers?: HeadersInit): boolean;
    /**
     * Return whether a read with these headers may succeed if it is repeated.
     * @param {Pick<ReadError, "status" | "code">} error
     * @param {HeadersInit} [headers]
     */
    isTransient({ status, code }: Pick<ReadError, "status" | "code">, headers?: HeadersInit): boolean;
    /**
     * Return a URL relative to the stream root, or undefined if it names neither a stream nor a Yjs document.
     * @param {string | URL} url
     */
    toRelative(url: string | URL): string | undefined;
    /** Ask for a token with the user's current permissions. If that fails, report it and keep the previous token. */
    renewToken(): Promise<void>;
    /** @param {string} failedRoot Concurrent failures of one server advance only once. */
    failOver(failedRoot: string): void;
    /**
     * Prepare the retry of a request that has timed out.
     * @param {string} root
     */
    closeDeadConnections(root: string, credentials?: RequestCredentials | undefined): void;
    /**
     * Check that the multiplexed reads leave a connection for other requests.
     * @param {string} root
     */
    checkConnectionLimit(root: string, credentials?: RequestCredentials | undefined): void;
    /**
     * Send a request. Repeat only a read on the other servers, because a failed write may have been applied.
     * @param {string} url
     * @param {RequestInit} init
     * @param {{isIdempotent?: boolean}} [options] An idempotent write has a timeout, because its caller can repeat it.
     */
    sendWithFailover(url: string, init: RequestInit, { isIdempotent }?: {
        isIdempotent?: boolean;
    }): Promise<Response>;
    /**
     * Send a request to one server. If the request is repeatable, replace a proxy's 404 with a 502.
     * @param {string} href
     * @param {RequestInit} init
     * @param {{isRepeatable: boolean}} options
     */
    send(href: string, init: RequestInit, { isRepeatable }: {
        isRepeatable: boolean;
    }): Promise<Response>;
}
/**
 * @param {Connection} connection
 * @returns {Transport}
 */
export declare function getTransport(connection: Connection): Transport;
