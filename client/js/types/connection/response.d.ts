/**
 * A response whose body is a stream, on every platform.
 *
 * It does not extend `Response`, because native consumers such as `Cache.put` would then silently get an empty body.
 * @implements {Response}
 */
export declare class StreamingResponse implements Response {
    body: ReadableStream<Uint8Array<ArrayBuffer>>;
    status: number;
    statusText: string;
    ok: boolean;
    headers: Headers;
    redirected: boolean;
    type: ResponseType;
    url: string;
    /**
     * @param {ReadableStream<Uint8Array<ArrayBuffer>> | Uint8Array<ArrayBuffer> | string} body
     * @param {ResponseInit & Partial<Pick<Response, "redirected" | "type" | "url">>} init It may be another response.
     */
    constructor(body: ReadableStream<Uint8Array<ArrayBuffer>> | Uint8Array<ArrayBuffer> | string, { status, statusText, headers, redirected, type, url }: ResponseInit & Partial<Pick<Response, "redirected" | "type" | "url">>);
    get bodyUsed(): boolean;
    /** @returns {Response} */
    clone(): Response;
    bytes(): Promise<Uint8Array<ArrayBuffer>>;
    arrayBuffer(): Promise<ArrayBuffer>;
    text(): Promise<string>;
    json(): Promise<any>;
    blob(): Promise<Blob>;
    formData(): Promise<FormData>;
}
/**
 * Return an error response in the server's format. React Native has no `Response.json`.
 * @param {{status: number, code?: string, message: string}} error
 */
export declare function toErrorResponse({ status, code, message }: {
    status: number;
    code?: string;
    message: string;
}): Response;
