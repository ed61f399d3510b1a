// Verification and processing of the webhook requests that subscriptions send (PROTOCOL 7.1).

import { ClusterError } from "../cluster.js";
import { BASE64URL } from "../encoding.js";
import { resolveOptions } from "./options.js";
import { Pool } from "./pool.js";
import { BRIEF, REQUEST_TIMEOUT_MS, subscriptionUrl } from "./requests.js";
import { WakeLease } from "./wake-lease.js";

const SIGNATURE = /^t=([0-9]{1,12}),kid=([^,]+),ed25519=([A-Za-z0-9_-]{86})$/;
/** The maximum difference between a signature's timestamp and the local clock. It limits replay attacks. */
const TIMESTAMP_TOLERANCE_MS = 300_000;
const KEY_CACHE_TTL_MS = 300_000;
/** The minimum interval between fetches for unknown key IDs, so that forged requests cannot flood the cluster. */
const MIN_REFRESH_INTERVAL_MS = 5000;
const DEFAULT_LEASE_MS = 30_000;
/** The time after which a request starts no further turn. */
const MAX_WAKE_MS = 500;
/** More than a request with 1,000 streams that all have a failing message. */
const MAX_BODY_BYTES = 4 * 1024 * 1024;

/**
 * @typedef {object} Wake The body of a webhook request.
 * @property {string} subscription_id
 * @property {string} wake_id
 * @property {number} generation
 * @property {import("./attempts.js").PendingStream[]} streams
 * @property {string} callback_url
 * @property {string} callback_token
 * @property {number} [lease_ttl_ms] How long the lease lasts without a heartbeat. Other servers may omit it.
 */

/** A webhook request that is forged, stale or for another subscription. */
export class WebhookVerificationError extends Error {
  name = "WebhookVerificationError";
}

/** A receiver of webhook requests. It caches the cluster's public keys, so create it once. */
export class WebhookReceiver {
  #cluster;
  #subscriptions;
  /** @type {Map<string, CryptoKey>} */
  #keys = new Map();
  #lastFetch = Promise.resolve();
  #fetchedMs = -Infinity;

  /**
   * @param {import("../cluster.js").Cluster} cluster
   * @param {string | string[]} subscriptions The IDs to accept. Others may belong to other users of the cluster.
   */
  constructor(cluster, subscriptions) {
    this.#cluster = cluster;
    this.#subscriptions = [subscriptions].flat();
  }

  /**
   * Verify a request, and process its messages with the retries and dead letters of `runWorker`. After half a second,
   * the remaining work is left to the next request. Each request has its own slots.
   * @param {Request} request A request whose body has not been read.
   * @param {import("./options.js").Handler} handler
   * @param {import("./options.js").WorkOptions & {leaseMs?: number}} [options] `leaseMs` is the subscription's lease
   *   duration. It applies only if another server omits it from the request.
   * @returns {Promise<Response>} The response to send: 204, 401 if the verification fails, or 503 if the cluster should
   *   send the work again.
   */
  async handle(request, handler, options = {}) {
    const resolved = resolveOptions(handler, options);
    let subscription = this.#subscriptions.join();
    try {
      const wake = await this.verify(request);
      subscription = wake.subscription_id;
      const leaseMs = wake.lease_ttl_ms ?? options.leaseMs ?? DEFAULT_LEASE_MS;
      const lease = new WakeLease(this.#cluster, { ...wake, lease_ttl_ms: leaseMs });
      const pool = new Pool(this.#cluster, resolved, lease.exchange, true);
      pool.lastTurnAtMs = performance.now() + MAX_WAKE_MS;
      pool.candidates.add(subscription, { isConfirmed: true });
      await pool.close();
      return new Response(null, { status: lease.isDone ? 204 : 503 });
    } catch (error) {
      if (error instanceof WebhookVerificationError) return new Response(error.message, { status: 401 });
      resolved.onWarning("failed to process webhook request", { subscription, error });
      return new Response(null, { status: 503 });
    }
  }

  /**
   * Verify a request's signature, timestamp and subscription, for a receiver that reads the streams itself.
   * @param {Request} request A request whose body has not been read.
   * @returns {Promise<Wake>}
   * @throws {WebhookVerificationError} Respond with 401.
   * @throws {import("../cluster.js").ClusterError} The keys could not be fetched. Respond with 503.
   */
  async verify(request) {
    if (request.bodyUsed) throw new TypeError("the signature covers the raw body; pass the request before reading it");
    const match = SIGNATURE.exec(request.headers.get("webhook-signature") ?? "");
    if (!match) throw new WebhookVerificationError("the Webhook-Signature header is missing or malformed");
    const [, timestamp, keyId, signature] = match;
    if (Math.abs(Date.now() - 1000 * Number(timestamp)) > TIMESTAMP_TOLERANCE_MS) {
      throw new WebhookVerificationError("the signature timestamp is out of range; check that clocks are in sync");
    }
    const key = await this.#getKey(keyId);
    const body = await readBody(request);
    const signed = await new Blob([`${timestamp}.`, body]).arrayBuffer();
    if (!(await crypto.subtle.verify("Ed25519", key, Uint8Array.fromBase64(signature, BASE64URL), signed))) {
      throw new WebhookVerificationError("invalid webhook signature");
    }
    const wake = JSON.parse(await body.text());
    if (!(await this.#accepts(wake.subscription_id))) {
      throw new WebhookVerificationError(`unexpected subscription "${wake.subscription_id}"`);
    }
    return wake;
  }

  /**
   * Return whether a subscription is accepted. A tenant's client may name its own without the tenant's prefix.
   * @param {string} fullId
   */
  async #accepts(fullId) {
    if (this.#subscriptions.includes(fullId)) return true;
    const shortId = fullId.slice(fullId.indexOf("~") + 1);
    if (!this.#subscriptions.includes(shortId)) return false;
    try {
      const url = subscriptionUrl(this.#cluster, shortId);
      const response = await this.#cluster.request("GET", url, { query: BRIEF, timeoutMs: REQUEST_TIMEOUT_MS });
      if ((await response.json()).id !== fullId) return false;
    } catch (error) {
      if (error instanceof ClusterError && (error.status === 403 || error.status === 404)) return false;
      throw error;
    }
    this.#subscriptions.push(fullId);
    return true;
  }

  /** @param {string} keyId */
  async #getKey(keyId) {
    const maxAgeMs = this.#keys.has(keyId) ? KEY_CACHE_TTL_MS : MIN_REFRESH_INTERVAL_MS;
    if (Date.now() - this.#fetchedMs > maxAgeMs) {
      this.#fetchedMs = Date.now();
      this.#lastFetch = this.#fetchKeys();
    }
    await this.#lastFetch.catch((error) => {
      if (!this.#keys.has(keyId)) throw error;
    });
    const key = this.#keys.get(keyId);
    if (!key) throw new WebhookVerificationError("the webhook is signed with an unknown key");
    return key;
  }

  async #fetchKeys() {
    const response = await this.#cluster.request("GET", "__ds/jwks.json", { timeoutMs: REQUEST_TIMEOUT_MS });
    const keys = new Map();
    for (const { kid, x } of (await response.json()).keys) {
      const publicKey = Uint8Array.fromBase64(x, BASE64URL);
      keys.set(kid, await crypto.subtle.importKey("raw", publicKey, "Ed25519", false, ["verify"]));
    }
    this.#keys = keys;
  }
}

/**
 * Read a body of bounded size. Anyone can send one, because it is not verified yet.
 * @param {Request} request
 */
async function readBody(request) {
  const chunks = [];
  let size = 0;
  for await (const chunk of request.body ?? []) {
    size += chunk.length;
    if (size > MAX_BODY_BYTES) throw new WebhookVerificationError(`the body exceeds ${MAX_BODY_BYTES} bytes`);
    chunks.push(chunk);
  }
  return new Blob(chunks);
}
