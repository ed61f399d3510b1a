export type Handler = (url: URL, init: RequestInit) => Promise<Response>;
/**
 * Pass the requests of one provider to `handler`. Return the provider's options, and a function that ends this.
 * @param {Handler} handler
 */
export declare function interceptRequests(handler: Handler): {
    providerOptions: {
        baseUrl: string;
        headers: {
            accept: () => string;
        };
    };
    release: () => void;
};
/**
 * Answer a provider that has been destroyed. It would retry after an error, so its reads never settle.
 * @param {RequestInit} init
 * @returns {Promise<Response>}
 */
export declare function ignoreRequest(init: RequestInit): Promise<Response>;
