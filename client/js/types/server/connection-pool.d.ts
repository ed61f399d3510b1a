import type { ExchangeInit, Reply } from "./exchange.js";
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
