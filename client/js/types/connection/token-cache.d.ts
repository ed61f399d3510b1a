import type { Options } from "./connect.js";
/** The cache of the application's token. It keeps only a well-formed token, and never a failure. */
export declare class TokenCache {
    #private;
    isLoggedOut: boolean;
    /** @param {NonNullable<Options["token"]>} getToken */
    constructor(getToken: NonNullable<Options["token"]>);
    /** Return a token, or null if the user is logged out. Concurrent callers share one call of the function. */
    get(): Promise<string | null>;
    /** Call the function, and return its result. If it fails, the previous token stays in use. */
    renew(): Promise<string | null>;
    /** @param {string} rejectedToken */
    discard(rejectedToken: string): void;
}
