/** A flag that a waiter consumes. It stays set if it arrives while the waiter is busy. */
export declare class Notification {
    #private;
    /** @param {unknown} [error] Makes the waiter throw. */
    notify(error?: unknown): void;
    /**
     * Wait until the flag is set, and clear it.
     * @param {AbortSignal} signal
     */
    wait(signal: AbortSignal): Promise<void>;
}
