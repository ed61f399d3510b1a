// Share IDs, with which visitors read a chat without a login.
//
// A share ID is a signed `Share`, so a forged one costs the cluster nothing. Only the cluster knows whether a share was
// revoked. The process therefore remembers the revoked IDs, and limits the rate at which it looks up unknown ones.
import { decodeBase64Url, encodeBase64Url, encodeHex, encodeUtf8 } from "../encoding.js";
import { RequestError } from "./errors.js";
import { digest } from "./store.js";

/** @import { ChatStore, Share } from "./store.js" */

const MIN_SECRET_LENGTH = 32;
/** The number of hexadecimal digits with which a share ID starts. */
const SIGNATURE_LENGTH = 32;
const MAX_UNKNOWN_IDS_PER_SECOND = 20;
/** How long the result of a lookup is remembered. */
const RESULT_TTL_MS = 60_000;
const NOT_SHARED_TEXT = "This chat does not exist, or is no longer shared.";

/** The issuer and verifier of one handler's share IDs. */
export class ShareAuthority {
  #store;
  #secret;
  #prefix;
  /** @type {Map<string, {isActive: boolean, expiresAtMs: number}>} The latest lookup of each ID, oldest first. */
  #results = new Map();
  /** @type {Map<string, Promise<void>>} The lookups that new requests can join. */
  #admissions = new Map();
  #unknownIds = { second: 0, count: 0 };

  /**
   * @param {ChatStore} store
   * @param {string} secret
   * @param {string} prefix The handler's prefix. No other handler accepts its share IDs.
   * @throws {TypeError} The secret is too short.
   */
  constructor(store, secret, prefix) {
    if (typeof secret !== "string" || secret.length < MIN_SECRET_LENGTH) {
      throw new TypeError(`the option "shareSecret" must be a string of at least ${MIN_SECRET_LENGTH} characters`);
    }
    this.#store = store;
    this.#secret = secret;
    this.#prefix = prefix;
  }

  /**
   * Return the ID of a share.
   * @param {Share} share
   */
  async encode({ chat, nonce, version }) {
    const payload = encodeBase64Url(encodeUtf8(JSON.stringify([chat.user, chat.id, nonce, version])));
    return (await this.#sign(payload)) + payload;
  }

  /**
   * Serve a visitor's read, if the share is active both before and after it.
   * @param {string} shareId
   * @param {Share} share The result of `verify`.
   * @param {() => Promise<Response>} read
   * @throws {RequestError} The ID is revoked, its chat no longer exists, or there are too many lookups.
   */
  async serve(shareId, share, read) {
    await this.#admit(shareId, share);
    const response = await read();
    try {
      // A long poll can return what the owner has written after a revocation, so this must be a new lookup.
      await this.#requireActive(shareId, share);
    } catch (error) {
      await response.body?.cancel();
      throw error;
    }
    return response;
  }

  /**
   * Return the share that an ID names. This sends no request.
   * @param {string} shareId
   * @returns {Promise<Share>}
   * @throws {RequestError} The ID is forged, or is known to be revoked.
   */
  async verify(shareId) {
    const signature = shareId.slice(0, SIGNATURE_LENGTH);
    const payload = shareId.slice(SIGNATURE_LENGTH);
    const expected = await this.#sign(payload);
    // Comparing the digests keeps the duration from revealing the signature.
    if ((await digest(signature)) !== (await digest(expected))) throw new RequestError(NOT_SHARED_TEXT, 404);
    this.#evictExpiredResults();
    if (this.#results.get(shareId)?.isActive === false) throw new RequestError(NOT_SHARED_TEXT, 404);
    const [user, chatId, nonce, version] = JSON.parse(new TextDecoder().decode(decodeBase64Url(payload)));
    return { chat: this.#store.open(user, chatId), nonce, version };
  }

  /** @param {string} payload */
  async #sign(payload) {
    const algorithm = { name: "HMAC", hash: "SHA-256" };
    const key = await crypto.subtle.importKey("raw", encodeUtf8(this.#secret), algorithm, false, ["sign"]);
    // The label keeps the signature from being valid elsewhere, if the application has other uses for the secret.
    const message = encodeUtf8(JSON.stringify(["durable-streams.share", this.#prefix, payload]));
    const signature = await crypto.subtle.sign(algorithm, key, message);
    return encodeHex(new Uint8Array(signature)).slice(0, SIGNATURE_LENGTH);
  }

  /**
   * Check a share before a read. Concurrent requests wait for the same lookup.
   * @param {string} shareId
   * @param {Share} share
   */
  async #admit(shareId, share) {
    let admission = this.#admissions.get(shareId);
    if (!admission) {
      if (!this.#results.has(shareId)) this.#countUnknownId();
      admission = this.#requireActive(shareId, share).finally(() => this.#admissions.delete(shareId));
      this.#admissions.set(shareId, admission);
    }
    await admission;
  }

  /**
   * @param {string} shareId
   * @param {Share} share
   */
  async #requireActive(shareId, share) {
    const isActive = await this.#store.isShareActive(share);
    this.#results.delete(shareId);
    this.#results.set(shareId, { isActive, expiresAtMs: Date.now() + RESULT_TTL_MS });
    if (!isActive) throw new RequestError(NOT_SHARED_TEXT, 404);
  }

  #evictExpiredResults() {
    for (const [shareId, { expiresAtMs }] of this.#results) {
      if (expiresAtMs > Date.now()) return;
      this.#results.delete(shareId);
    }
  }

  #countUnknownId() {
    const second = Math.floor(Date.now() / 1000);
    if (second !== this.#unknownIds.second) this.#unknownIds = { second, count: 0 };
    if (this.#unknownIds.count >= MAX_UNKNOWN_IDS_PER_SECOND) {
      throw new RequestError("Too many shared chats are being opened. Try again.", 429);
    }
    this.#unknownIds.count++;
  }
}
