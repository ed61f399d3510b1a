/** The message of the 502 that replaces a bare 404. */
export declare const MISSING_ROUTE_TEXT = "a proxy has responded with status 404, probably because the server is restarting";
export type ResponseHead = {
    status: number;
    headers: {
        get: (name: string) => string | null | undefined;
    };
};
export type Outage = {
    firstAtMs: number;
    lastAtMs: number;
};
/** @typedef {{status: number, headers: {get: (name: string) => string | null | undefined}}} ResponseHead */
/** @typedef {{firstAtMs: number, lastAtMs: number}} Outage The times of a request's consecutive bare 404s. */
/** The state of the rule for one client. */
export declare class MissingRouteDetector {
    #private;
    /** Whether `confirmServer` has been called. */
    get isServerKnown(): boolean;
    /** Record that this project's server or chat backend has responded, which proves that the URL is right. */
    confirmServer(): void;
    /**
     * Record a response, and return whether it counts as a 502. Pass every response, because any other ends an outage.
     * @param {string} method
     * @param {string | URL} url
     * @param {ResponseHead} response
     */
    detect(method: string, url: string | URL, response: ResponseHead): boolean;
}
/**
 * Return whether a request to a stream could store its data again if it were repeated.
 *
 * Its bare 404 must not cause a retry. nginx also sends one if it has lost the server's response and has no error page.
 * @param {string} method
 * @param {Headers} headers
 */
export declare function isPlainAppend(method: string, headers: Headers): boolean;
