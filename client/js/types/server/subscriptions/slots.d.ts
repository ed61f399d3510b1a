import type { TurnRunner } from "./turns.js";
export type Unclaimed = {
    list: () => Iterable<string>;
    /**
     * A slot is then reserved until `admit` or `cancelReservation`.
     */
    startClaim: (id: string) => void;
};
/**
 * @typedef {object} Unclaimed The subscriptions that have work, and that the worker does not hold.
 * @property {() => Iterable<string>} list
 * @property {(id: string) => void} startClaim A slot is then reserved until `admit` or `cancelReservation`.
 */
/** The slots of one worker. */
export declare class SlotAllocator {
    #private;
    /**
     * @param {number} concurrency
     * @param {import("./owner-rotation.js").OwnerRotation} rotation
     * @param {Unclaimed} [unclaimed]
     */
    constructor(concurrency: number, rotation: import("./owner-rotation.js").OwnerRotation, unclaimed?: Unclaimed);
    /** The number of slots that run a turn or are reserved. */
    get usedCount(): number;
    /**
     * Let a claim compete for slots.
     * @param {TurnRunner} runner
     */
    admit(runner: TurnRunner): void;
    /** @param {TurnRunner} runner A claim with no running turn. */
    remove(runner: TurnRunner): void;
    /**
     * Free the slot that is reserved for a subscription, if any.
     * @param {string} id
     */
    cancelReservation(id: string): void;
    /** Give away the free slots. */
    allocate(): void;
}
