// The responses that this package creates on a page.
//
// In React Native, the global `Response` has no `body`, turns a stream into the text "[object ReadableStream]", and
// decodes bytes as Latin-1. Code that runs on a page must therefore pass neither a stream nor bytes to that class.

/**
 * A response whose body is a stream, on every platform.
 *
 * It does not extend `Response`, because native consumers such as `Cache.put` would then silently get an empty body.
 * @implements {Response}
 */
export class StreamingResponse {
  /**
   * @param {ReadableStream<Uint8Array<ArrayBuffer>> | Uint8Array<ArrayBuffer> | string} body
   * @param {ResponseInit & Partial<Pick<Response, "redirected" | "type" | "url">>} init It may be another response.
   */
  constructor(body, { status = 200, statusText = "", headers, redirected = false, type = "default", url = "" }) {
    this.body = body instanceof ReadableStream ? body : toStream(body);
    this.status = status;
    this.statusText = statusText;
    this.ok = status >= 200 && status < 300;
    this.headers = new Headers(headers);
    this.redirected = redirected;
    this.type = type;
    this.url = url;
  }

  get bodyUsed() {
    return this.body.locked;
  }

  /** @returns {Response} */
  clone() {
    const [own, copy] = this.body.tee();
    this.body = own;
    return new StreamingResponse(copy, this);
  }

  async bytes() {
    // The reader keeps its lock, so that a second call fails.
    const reader = this.body.getReader();
    const chunks = [];
    let length = 0;
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      chunks.push(chunk.value);
      length += chunk.value.length;
    }
    const bytes = new Uint8Array(length);
    let offset = 0;
    for (const chunk of chunks) {
      bytes.set(chunk, offset);
      offset += chunk.length;
    }
    return bytes;
  }

  async arrayBuffer() {
    return (await this.bytes()).buffer;
  }

  async text() {
    return new TextDecoder().decode(await this.bytes());
  }

  async json() {
    return JSON.parse(await this.text());
  }

  async blob() {
    return new Blob([await this.bytes()], { type: this.headers.get("content-type") ?? "" });
  }

  async formData() {
    return new Response(await this.blob(), { headers: this.headers }).formData();
  }
}

/**
 * Return an error response in the server's format. React Native has no `Response.json`.
 * @param {{status: number, code?: string, message: string}} error
 */
export function toErrorResponse({ status, code, message }) {
  const headers = { "content-type": "application/json" };
  return new Response(JSON.stringify({ error: { code, message } }), { status, headers });
}

/**
 * @param {Uint8Array<ArrayBuffer> | string} content
 * @returns {ReadableStream<Uint8Array<ArrayBuffer>>}
 */
function toStream(content) {
  const bytes = typeof content === "string" ? new TextEncoder().encode(content) : content;
  return new ReadableStream({
    start(controller) {
      controller.enqueue(bytes);
      controller.close();
    },
  });
}
