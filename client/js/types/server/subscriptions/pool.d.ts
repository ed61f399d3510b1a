import { Candidates } from "./candidates.js";
import { Claim } from "./claim.js";
export type Turn = {
    subscription: string;
    number: number;
    startMs: number;
    handlerMs: number;
    messageCount: number;
};
/**
 * The time for which one slot serves one subscription. It can span several short streams.
 * @typedef {{subscription: string, number: number, startMs: number, handlerMs: number, messageCount: number}} Turn
 */
/** The slots and the claims of one worker. */
export declare class Pool {
    #private;
    cluster: import("../cluster.js").Cluster;
    options: import("./options.js").ResolvedOptions;
    candidates: Candidates;
    /** Aborted when no further attempt may start. */
    signal: AbortSignal;
    /** The time after which no turn starts. */
    lastTurnAtMs: number;
    /**
     * @param {import("../cluster.js").Cluster} cluster
     * @param {import("./options.js").ResolvedOptions} options
     * @param {import("./requests.js").Exchange} exchange
     * @param {boolean} isSingle Whether the pool fails if its only subscription refuses it.
     */
    constructor(cluster: import("../cluster.js").Cluster, options: import("./options.js").ResolvedOptions, exchange: import("./requests.js").Exchange, isSingle: boolean);
    /** @param {unknown} reason The reason with which the attempts are interrupted if they outlast the drain. */
    stop(reason: unknown, drainTimeoutMs?: number): void;
    /** @param {unknown} error The error that `close` throws, unless the pool has stopped before. */
    fail(error: unknown): void;
    /** Wait until no slot is busy, and then until all streams are returned. */
    close(): Promise<void>;
    /** @param {Claim} claim A claim whose state has changed. */
    review(claim: Claim): void;
    /**
     * Send an exchange, and note what it says about the subscription's work.
     * @type {import("./requests.js").Exchange}
     */
    exchange(id: string, request: import("./requests.js").ExchangeRequest, timeoutMs: number): Promise<import("./requests.js").ExchangeResult>;
    /** @type {(subscription: string, error: any) => void} */
    handleError(subscription: string, error: any): void;
}
