/**
 * A round-robin scheduler of owners, so that an owner gains nothing from having many subscriptions. A candidate gets a
 * single turn until a response has confirmed its work. Otherwise, all slots would wait for one whose shard is down.
 */
export declare class Candidates {
    #private;
    /** By ID, the time at which each candidate was last announced. */
    foundAtMs: Map<any, any>;
    /** The candidates whose next stream was lost or interrupted. They go first. */
    urgent: Set<any>;
    /** The owner of each subscription in the latest listing. */
    owners: Map<any, any>;
    /** @param {() => void} onAdded */
    constructor(onAdded: () => void);
    /** @param {string} id A subscription that may have work. */
    add(id: string, { isConfirmed }?: {
        isConfirmed?: boolean | undefined;
    }): void;
    /** @param {string} id A subscription whose request asks for the work that has been announced so far. */
    beginRequest(id: string): void;
    /**
     * Remove a subscription temporarily or permanently, unless further work was announced during the request.
     * @param {string} id
     */
    remove(id: string, forMs?: number): void;
    /** @type {(isEligible: (id: string) => boolean) => string | undefined} */
    choose(isEligible: (id: string) => boolean): string | undefined;
    /** @type {(id: string, number: number) => void} Move a subscription and its owner to the end of the rotation. */
    recordTurn(id: string, number: number): void;
    /** @param {{id: string, owner: string | null}[]} listing The source of owners, because events can be forged. */
    updateOwners(listing: {
        id: string;
        owner: string | null;
    }[]): void;
    close(): void;
}
