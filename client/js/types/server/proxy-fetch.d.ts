export type ProxyOptions = {
    /**
     * The URL of the proxy, such as `https://streams.example.com/v1/proxy`.
     */
    url: string | URL;
    /**
     * One of the values of the `proxy.secret` setting, or a token with the `proxy` scope.
     */
    secret: string;
    /**
     * Sends the requests to the proxy. The default is the global `fetch`.
     */
    fetch?: typeof fetch;
};
/**
 * @typedef {object} ProxyOptions
 * @property {string | URL} url The URL of the proxy, such as `https://streams.example.com/v1/proxy`.
 * @property {string} secret One of the values of the `proxy.secret` setting, or a token with the `proxy` scope.
 * @property {typeof fetch} [fetch] Sends the requests to the proxy. The default is the global `fetch`.
 */
/**
 * Create the `fetch` option of a model client, such as an AI SDK provider or the OpenAI client. The proxy records each
 * response, and its body resumes after a broken connection. If a request has a `Durable-Request` header, a later
 * request with the same value receives the recorded response, and the model is not called again.
 *
 * The request's signal aborts the upstream call. So does cancelling the body, unless the request has that header.
 * @param {ProxyOptions} options
 * @returns {typeof fetch} Returns the response of the upstream server, or of the proxy if there is none. The header
 *   `Durable-Location` of a successful response is the recording's signed URL. Reading the body throws a `ClusterError`
 *   if it cannot be resumed within two minutes, or a `TypeError` if the upstream response has ended prematurely.
 * @throws {TypeError} The URL is not an absolute HTTP URL, or the secret is missing.
 */
export declare function proxyFetch(options: ProxyOptions): typeof fetch;
