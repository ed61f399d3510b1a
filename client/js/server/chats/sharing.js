// Share IDs, with which visitors read a chat without a login.
//
// A share ID is a signed `Share`, so a forged one costs the cluster nothing. Only the cluster knows whether a share was
// revoked. The process therefore remembers the revoked IDs.
import { decodeBase64Url, encodeBase64Url, encodeHex, encodeUtf8 } from "../encoding.js";
import { RequestError } from "./errors.js";
import { digest } from "./store.js";

/** @import { ChatStore, Share } from "./store.js" */

const MIN_SECRET_LENGTH = 32;
/** The number of hexadecimal digits with which a share ID starts. */
const SIGNATURE_LENGTH = 32;
/** How long a revoked ID is remembered. */
const REVOKED_TTL_MS = 60_000;
const NOT_SHARED_TEXT = "This chat does not exist, or is no longer shared.";

/** The issuer and verifier of one handler's share IDs. */
export class ShareAuthority {
  #store;
  #secret;
  #prefix;
  /** @type {Map<string, number>} The time at which each revoked ID is forgotten, earliest first. */
  #revokedIds = new Map();
  /** @type {Map<string, Promise<void>>} The lookups that new requests can join. */
  #admissions = new Map();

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
    const payload = encodeBase64Url(encodeUtf8(JSON.stringify([chat.tenant, chat.id, nonce, version])));
    return (await this.#sign(payload)) + payload;
  }

  /**
   * Serve a visitor's read, if the share is active both before and after it.
   * @param {string} shareId
   * @param {Share} share The result of `verify`.
   * @param {() => Promise<Response>} read
   * @throws {RequestError} The ID is revoked, or its chat no longer exists.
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
    this.#evictExpiredIds();
    if (this.#revokedIds.has(shareId)) throw new RequestError(NOT_SHARED_TEXT, 404);
    const [tenant, chatId, nonce, version] = JSON.parse(new TextDecoder().decode(decodeBase64Url(payload)));
    return { chat: this.#store.open(tenant, chatId), nonce, version };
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
    if (await this.#store.isShareActive(share)) return;
    this.#revokedIds.set(shareId, Date.now() + REVOKED_TTL_MS);
    throw new RequestError(NOT_SHARED_TEXT, 404);
  }

  #evictExpiredIds() {
    for (const [shareId, expiresAtMs] of this.#revokedIds) {
      if (expiresAtMs > Date.now()) return;
      this.#revokedIds.delete(shareId);
    }
  }
}
