/**
 * A round-robin scheduler of the owners of subscriptions, and of each owner's subscriptions.
 *
 * The owners come from the server's listing, because a client that may append to a wake stream can forge events.
 * Subscriptions whose owner is unknown share one turn.
 */
export declare class OwnerRotation {
    #private;
    /** @param {string} id */
    knows(id: string): boolean;
    /**
     * Replace the owners, and forget the turns of deleted subscriptions.
     * @param {{id: string, owner: string | null}[]} listing
     */
    update(listing: {
        id: string;
        owner: string | null;
    }[]): void;
    /**
     * Return the subscription whose owner was served longest ago, and among those, the one served longest ago.
     * @param {Iterable<string>} ids
     */
    choose(ids: Iterable<string>): string | undefined;
    /**
     * Move a subscription and its owner to the end of the rotation.
     * @param {string} id
     */
    recordTurn(id: string): void;
}
