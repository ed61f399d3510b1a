import type { ExchangeInit, Reply } from "./exchange.js";
/**
 * The limit on concurrent handshakes. Without it, a short delay makes every new request open a connection, and their
 * TLS handshakes prolong the delay. The number of connections has no limit, so slow requests do not block others.
 */
export declare const MAX_HANDSHAKES = 2;
/** Other runtimes only emulate the module, without the events that the pool needs. */
export declare const hasNodeHttp: boolean;
/** The connections to one origin. Idle ones do not keep the process alive. */
export declare class ConnectionPool {
    #private;
    /** @param {string} protocol */
    constructor(protocol: string);
    /**
     * @param {URL} url
     * @param {ExchangeInit} init
     * @returns {Promise<Reply>}
     */
    exchange(url: URL, init: ExchangeInit): Promise<Reply>;
}
