// The application's bearer token.

/** @import { Options } from "./connect.js" */

const TOKEN_TIMEOUT_MS = 5000;
/** A token consists of visible ASCII characters, and fits into the request headers that proxies accept. */
const TOKEN_PATTERN = /^[!-~]{1,8000}$/;

/** The cache of the application's token. It keeps only a well-formed token, and never a failure. */
export class TokenCache {
  isLoggedOut = false;
  /** @type {string | undefined} */
  #token;
  /** @type {Promise<string | null> | undefined} */
  #pending;
  #getToken;

  /** @param {NonNullable<Options["token"]>} getToken */
  constructor(getToken) {
    this.#getToken = getToken;
  }

  /** Return a token, or null if the user is logged out. Concurrent callers share one call of the function. */
  async get() {
    return this.#token ?? this.renew();
  }

  /** Call the function, and return its result. If it fails, the previous token stays in use. */
  renew() {
    this.#pending ??= this.#requestWithTimeout().finally(() => (this.#pending = undefined));
    return this.#pending;
  }

  /** @param {string} rejectedToken */
  discard(rejectedToken) {
    if (this.#token === rejectedToken) this.#token = undefined;
  }

  /** @returns {Promise<string | null>} */
  #requestWithTimeout() {
    return new Promise((resolve, reject) => {
      const onTimeout = () => reject(new Error(`the token function did not return within ${TOKEN_TIMEOUT_MS} ms`));
      const timer = setTimeout(onTimeout, TOKEN_TIMEOUT_MS);
      this.#request()
        .then(resolve, reject)
        .finally(() => clearTimeout(timer));
    });
  }

  /** Call the function. A token that arrives after the timeout is still stored, so that a slow backend works. */
  async #request() {
    let result;
    try {
      result = await this.#getToken();
    } catch (cause) {
      // A TypeError would be taken for a network error of the stream server.
      throw new Error(`the token function failed: ${cause}`, { cause });
    }
    this.isLoggedOut = result === null;
    if (result === null) {
      this.#token = undefined;
      return null;
    }
    if (typeof result !== "string" || !TOKEN_PATTERN.test(result.trim())) {
      // The value may contain a secret, so the message omits it.
      throw new Error("the token function must return a bearer token, or null if the user is logged out");
    }
    this.#token = result.trim();
    return this.#token;
  }
}
