import type { Options } from "./durable-streams.js";
/**
 * Create the `fetch` option of `createChat` or `DefaultChatTransport`, for a backend that responds with the URL of an
 * answer's stream. The answer is read with the page's token, and continues after a broken connection.
 * @param {Options} options The options of `connect`. `fetch` and `credentials` also apply to the backend.
 * @returns {typeof fetch}
 */
export declare function directFetch(options: Options): typeof fetch;
