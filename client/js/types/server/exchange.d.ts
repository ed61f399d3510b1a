export type ExchangeInit = {
    method: string;
    headers: Headers;
    body?: string | Uint8Array<ArrayBuffer>;
    signal: AbortSignal;
};
export type Reply = {
    status: number;
    headers: Record<string, string>;
    body: Uint8Array<ArrayBuffer>;
};
/**
 * Send a request, and wait for the end of its response.
 * @param {URL} url
 * @param {ExchangeInit} init
 * @param {typeof fetch} [customFetch]
 * @returns {Promise<Reply>}
 */
export declare function exchange(url: URL, init: ExchangeInit, customFetch?: typeof fetch): Promise<Reply>;
