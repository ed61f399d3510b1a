// The interception of the official provider's requests.
//
// The provider has no `fetch` option, and calls the global function. Each provider therefore gets a base URL on a host
// that cannot exist. While a document is open, a wrapper of the global function diverts the requests for that host,
// and passes all others on unchanged.

/** @typedef {(url: URL, init: RequestInit) => Promise<Response>} Handler */

/** The random label keeps two copies of this module apart. */
const ORIGIN = `https://yjs-${Math.random().toString(36).slice(2)}.invalid/`;

/** @type {Map<string, Handler>} By the first segment of the path. */
const handlers = new Map();
let nextId = 0;
/** @type {{wrapper: typeof fetch, original: typeof fetch} | undefined} */
let installed;

/**
 * Pass the requests of one provider to `handler`. Return the provider's options, and a function that ends this.
 * @param {Handler} handler
 */
export function interceptRequests(handler) {
  const id = String(nextId++);
  handlers.set(id, handler);
  install();

  // The provider evaluates this header before a request. The application may have replaced the function meanwhile.
  function reinstall() {
    install();
    return "*/*";
  }

  function release() {
    handlers.delete(id);
    if (handlers.size === 0 && globalThis.fetch === installed?.wrapper) globalThis.fetch = installed.original;
  }

  return { providerOptions: { baseUrl: ORIGIN + id, headers: { accept: reinstall } }, release };
}

/**
 * Answer a provider that has been destroyed. It would retry after an error, so its reads never settle.
 * @param {RequestInit} init
 * @returns {Promise<Response>}
 */
export function ignoreRequest(init) {
  if (init.method === "POST") return Promise.resolve(new Response(null, { status: 204 }));
  return new Promise(() => {});
}

function install() {
  if (globalThis.fetch === installed?.wrapper) return;
  const original = globalThis.fetch;
  /** @type {typeof fetch} */
  const wrapper = (...parameters) => {
    const [input, init = {}] = parameters;
    if (typeof input !== "string" || !input.startsWith(ORIGIN)) return original(...parameters);
    const url = new URL(input);
    const handler = handlers.get(url.pathname.split("/")[1]);
    return handler ? handler(url, init) : ignoreRequest(init);
  };
  installed = { wrapper, original };
  globalThis.fetch = wrapper;
}
