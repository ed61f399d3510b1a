import { StreamAttempts } from "./attempts.js";
import type { PendingStream } from "./attempts.js";
export type Turn = {
    stream: StreamAttempts;
    /**
     * The number of turns that the worker has started before this one.
     */
    number: number;
    /**
     * Whether no other turn of the worker may run meanwhile.
     */
    isAlone: boolean;
};
export type Refresh = () => Promise<PendingStream[] | undefined>;
/**
 * @typedef {object} Turn The use of one slot by one stream.
 * @property {StreamAttempts} stream
 * @property {number} number The number of turns that the worker has started before this one.
 * @property {boolean} isAlone Whether no other turn of the worker may run meanwhile.
 */
/** @typedef {() => Promise<PendingStream[] | undefined>} Refresh Returns the streams that are pending now, if known. */
/** A round-robin scheduler of one claim's streams. Those whose message has lost its worker go first. */
export declare class TurnRunner {
    #private;
    subscription: string;
    /**
     * The running turns, oldest first.
     * @type {Turn[]}
     */
    turns: Turn[];
    /** Whether a turn has ever started. */
    hasStarted: boolean;
    /**
     * @param {import("./claim.js").Claim} claim
     * @param {PendingStream[]} streams
     * @param {import("./slots.js").SlotAllocator} slots
     */
    constructor(claim: import("./claim.js").Claim, streams: PendingStream[], slots: import("./slots.js").SlotAllocator);
    /** The stream that gets the next turn, or undefined if there is none. */
    get nextStream(): StreamAttempts | undefined;
    /** Whether a stream could start its turn now. */
    get canStart(): boolean;
    /**
     * Compete for slots, and return when nothing is running, so that the claim can be released.
     * @param {Refresh} [refresh] Without it, no turn starts after the first review is due.
     */
    run(refresh?: Refresh): Promise<void>;
    /**
     * Start the turn of the next stream.
     * @param {number} number
     */
    startTurn(number: number): Promise<void>;
}
