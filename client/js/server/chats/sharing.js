// Share IDs, with which visitors read a chat without a login.
//
// A share ID is a `Share` under authenticated encryption, so it hides the tenant, and a forged one costs the cluster
// nothing. The HMAC of the plaintext is the synthetic IV for AES-CTR, which gives each share exactly one ID.
// Only the cluster knows whether a share was revoked. The process therefore remembers the revoked IDs.
import { BASE64URL, encodeUtf8 } from "../encoding.js";
import { RequestError } from "./errors.js";
import { digest } from "./store.js";

/** @import { ChatStore, Share } from "./store.js" */

const MIN_SECRET_LENGTH = 32;
const IV_BYTES = 16;
/** How long a revoked ID is remembered. */
const REVOKED_TTL_MS = 60_000;
/** How much of an event stream is read while earlier events wait for their lookup. */
const READ_AHEAD_BYTES = 64 * 1024;
const NOT_SHARED_TEXT = "This chat does not exist, or is no longer shared.";

/** The issuer and verifier of one handler's share IDs. */
export class ShareAuthority {
  #store;
  #secret;
  #prefix;
  /** @type {ReturnType<typeof deriveKeys> | undefined} */
  #keys;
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
    return this.#encrypt(encodeUtf8(JSON.stringify([chat.tenant, chat.id, nonce, version])));
  }

  /**
   * Serve a visitor's read, if the share is active both before and after it. An event stream ends with the share.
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
    if (!response.body || response.headers.get("content-type") !== "text/event-stream") return response;
    const body = forwardWhile(response.body, () => this.#isStillActive(shareId, share));
    return new Response(body, { status: response.status, headers: response.headers });
  }

  /**
   * Return the share that an ID names. This sends no request.
   * @param {string} shareId
   * @returns {Promise<Share>}
   * @throws {RequestError} The ID is forged, or is known to be revoked.
   */
  async verify(shareId) {
    const plaintext = await this.#decrypt(shareId);
    if (!plaintext) throw new RequestError(NOT_SHARED_TEXT, 404);
    this.#evictExpiredIds();
    if (this.#revokedIds.has(shareId)) throw new RequestError(NOT_SHARED_TEXT, 404);
    const [tenant, chatId, nonce, version] = JSON.parse(new TextDecoder().decode(plaintext));
    return { chat: this.#store.open(tenant, chatId), nonce, version };
  }

  #getKeys() {
    this.#keys ??= deriveKeys(this.#secret, this.#prefix);
    return this.#keys;
  }

  /** @param {BufferSource} plaintext */
  async #encrypt(plaintext) {
    const { macKey, cipherKey } = await this.#getKeys();
    const iv = new Uint8Array(await crypto.subtle.sign("HMAC", macKey, plaintext)).slice(0, IV_BYTES);
    const ciphertext = new Uint8Array(await crypto.subtle.encrypt(counterMode(iv), cipherKey, plaintext));
    return Uint8Array.from([...iv, ...ciphertext]).toBase64(BASE64URL);
  }

  /**
   * Return the plaintext of an ID, or undefined if the ID is forged.
   * @param {string} shareId
   */
  async #decrypt(shareId) {
    let bytes;
    try {
      bytes = Uint8Array.fromBase64(shareId, BASE64URL);
    } catch {
      return undefined;
    }
    if (bytes.length <= IV_BYTES) return undefined;
    const { cipherKey } = await this.#getKeys();
    const iv = bytes.slice(0, IV_BYTES);
    const plaintext = await crypto.subtle.decrypt(counterMode(iv), cipherKey, bytes.slice(IV_BYTES));
    // This checks the HMAC and also the spelling. Another spelling would bypass the cache of revoked IDs.
    const expected = await this.#encrypt(plaintext);
    // Comparing the digests keeps the duration from revealing the expected ID.
    return (await digest(shareId)) === (await digest(expected)) ? plaintext : undefined;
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
   * Return whether a lookup that starts after this call finds the share. All of its visitors wait for the same lookup.
   * @param {string} shareId
   * @param {Share} share
   */
  async #isStillActive(shareId, share) {
    try {
      // The lookup in flight may have preceded a revocation.
      await this.#admissions.get(shareId);
      await this.#admit(shareId, share);
      return true;
    } catch {
      // The page's next request reports the revocation or the outage.
      return false;
    }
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

/**
 * Forward each piece of a body after a check that starts once the piece has been read. End at the first refusal.
 * The checks overlap, so their latency does not accumulate.
 * @param {ReadableStream<Uint8Array>} body
 * @param {() => Promise<boolean>} isAllowed
 */
function forwardWhile(body, isAllowed) {
  /** @typedef {{piece: Uint8Array, check: Promise<boolean>}} CheckedPiece */
  /** @type {TransformStream<Uint8Array, CheckedPiece>} */
  const startChecks = new TransformStream(
    { transform: (piece, controller) => controller.enqueue({ piece, check: isAllowed() }) },
    undefined,
    { highWaterMark: READ_AHEAD_BYTES, size: ({ piece }) => piece.length },
  );
  /** @type {TransformStream<CheckedPiece, Uint8Array>} */
  const awaitChecks = new TransformStream({
    async transform({ piece, check }, controller) {
      if (await check) controller.enqueue(piece);
      else controller.terminate();
    },
  });
  return body.pipeThrough(startChecks).pipeThrough(awaitChecks);
}

/**
 * Derive one handler's independent keys for authentication and encryption.
 * @param {string} secret
 * @param {string} prefix
 */
async function deriveKeys(secret, prefix) {
  const { subtle } = crypto;
  const material = await subtle.importKey("raw", encodeUtf8(secret), "HKDF", false, ["deriveKey"]);
  // The label keeps the keys from being valid elsewhere, if the application has other uses for the secret.
  const salt = encodeUtf8(JSON.stringify(["durable-streams.share", prefix]));
  /** @type {(algorithm: HmacImportParams | AesDerivedKeyParams, usages: KeyUsage[]) => Promise<CryptoKey>} */
  const derive = (algorithm, usages) => {
    const hkdf = { name: "HKDF", hash: "SHA-256", salt, info: encodeUtf8(algorithm.name) };
    return subtle.deriveKey(hkdf, material, algorithm, false, usages);
  };
  return {
    macKey: await derive({ name: "HMAC", hash: "SHA-256", length: 256 }, ["sign"]),
    cipherKey: await derive({ name: "AES-CTR", length: 256 }, ["encrypt", "decrypt"]),
  };
}

/** @param {BufferSource} iv */
function counterMode(iv) {
  return { name: "AES-CTR", counter: iv, length: 64 };
}
