import type { Ack, ExchangeResult, Grant } from "./requests.js";
export type HeldStream = {
    grant: Grant;
    generation: number;
    /**
     * Aborted when the lease is lost, or the worker interrupts its attempts.
     */
    signal: AbortSignal;
    warn: (message: string, error?: unknown) => void;
};
/**
 * @typedef {object} HeldStream A stream that a slot serves.
 * @property {Grant} grant
 * @property {number} generation
 * @property {AbortSignal} signal Aborted when the lease is lost, or the worker interrupts its attempts.
 * @property {(message: string, error?: unknown) => void} warn
 */
/** The client of one claim. The requests of all slots that wait at the same time share one exchange. */
export declare class Claim {
    #private;
    subscription: string;
    /** By path, the streams that slots are serving. */
    served: Map<string, AbortController>;
    /** The served paths that were lost because the event loop was blocked. */
    stalled: Set<any>;
    /** The time after which a failed exchange is not retried. */
    giveUpAtMs: number;
    /**
     * @param {import("./pool.js").Pool} pool
     * @param {string} subscription
     */
    constructor(pool: import("./pool.js").Pool, subscription: string);
    /** Whether the claim may exist on the server, or is about to. */
    get isActive(): boolean;
    get isUnused(): boolean;
    /** Whether a slot still serves a stream of a lost lease. That stream must not be granted again meanwhile. */
    get isLost(): boolean;
    /** Whether the claim holds nothing and awaits a response, which can take long during an outage. */
    get isStarting(): boolean;
    /** Whether the server knows of every stream that was returned. */
    get isSettled(): boolean;
    /** @returns {Promise<HeldStream | undefined>} A stream that the caller must `release`, if one is granted. */
    take(): Promise<HeldStream | undefined>;
    /** @param {Grant} grant A stream, whose unsent cursor is returned unless the server has it or a later one. */
    recall(grant: Grant): {
        path: string;
        offset: string;
        retry_after_ms: number;
        narrowing?: import("./batches.js").Narrowing;
        checkpoint: {
            running: boolean;
            checksum: number;
            processed: number;
            failures: number;
            error: string;
            dead_letters: number;
        };
    } | undefined;
    /**
     * @param {Ack} ack The cursor of a stream that the caller keeps.
     * @returns {Promise<ExchangeResult | undefined>} The response, unless the stream's signal is aborted first.
     */
    store(ack: Ack): Promise<ExchangeResult | undefined>;
    /**
     * @param {string} path The stream to return.
     * @param {Ack} [ack] Its cursor. A running checkpoint reports an interrupted attempt.
     */
    release(path: string, ack?: Ack): void;
    /** @param {unknown} reason The reason with which the signals of all served streams are aborted. */
    interrupt(reason: unknown): void;
}
