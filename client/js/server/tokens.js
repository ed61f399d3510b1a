// Offline minting of access tokens. The claims are those of the Python SDK's `tokens.mint`.
import { BASE64URL, encodeUtf8 } from "./encoding.js";
import { encodePath } from "./paths.js";

/** The subject of the tokens that the backend mints for itself. It owns the backend's subscriptions. */
export const BACKEND_SUBJECT = "durable-streams-backend";
const ISSUER = "durable-streams";
const MIN_KEY_LENGTH = 32;
const OPERATIONS = ["read", "append", "create", "delete", "list", "subscribe", "wake", "all"];
const PATHLESS_SCOPES = ["admin", "proxy", "revoke", "delegate"];

/**
 * One or more stream paths, without percent-encoding. A path that ends with `/` matches every stream under that prefix,
 * and `*` matches every stream. To put a user's name in a path, use `tenantPrefix`.
 * @typedef {string | string[]} Paths
 */

/**
 * @typedef {object} Grants
 * @property {Paths} [read] The paths that the holder may read, including live reads.
 * @property {Paths} [append] The paths that the holder may append to and close.
 * @property {Paths} [create] The paths that the holder may create.
 * @property {Paths} [delete] The paths that the holder may delete and trim, and whose lifetime it may change.
 * @property {Paths} [list] The prefixes whose streams the holder may list.
 * @property {Paths} [subscribe] The paths that the holder may watch with subscriptions, which also require `read`.
 * @property {Paths} [wake] The paths that the holder may name as the wake stream of a subscription.
 * @property {Paths} [all] The paths on which the holder may perform all seven operations.
 * @property {("admin" | "proxy" | "revoke" | "delegate")[]} [allow] The scopes that have no path.
 * @property {string} [subject] The user's name. Limits apply per subject, and `logout` needs one.
 * @property {number} [ttlSeconds] The token's lifetime. The default is one hour.
 */

/**
 * Create a signed access token. This sends no request.
 * @param {string} key The first entry of `signing.keys` in the cluster's auth file.
 * @param {Grants} grants
 * @returns {Promise<string>} The encoded JWT.
 * @throws {TypeError} The key is too short, the lifetime is not positive, there is no scope, a scope is invalid, or the
 *   subject is `durable-streams-backend`.
 */
export async function mint(key, grants) {
  if (grants.subject === BACKEND_SUBJECT) {
    throw new TypeError(`the subject "${BACKEND_SUBJECT}" is reserved for the backend; give the user another one`);
  }
  return createToken(key, grants);
}

/**
 * Create the token that a backend uses for its own requests.
 * @param {string} key
 */
export function mintBackendToken(key) {
  return createToken(key, { all: "*", allow: ["revoke"], subject: BACKEND_SUBJECT });
}

/**
 * @param {string} key
 * @param {Grants} grants
 */
async function createToken(key, { allow = [], subject = "", ttlSeconds = 3600, ...pathsByOperation }) {
  if (typeof key !== "string" || key.length < MIN_KEY_LENGTH) {
    throw new TypeError(`the signing key must be a string of at least ${MIN_KEY_LENGTH} characters`);
  }
  if (!Number.isFinite(ttlSeconds) || ttlSeconds <= 0) {
    throw new TypeError(`ttlSeconds must be a positive number, got ${ttlSeconds}`);
  }
  if (typeof subject !== "string") throw new TypeError(`the subject must be a string, got ${subject}`);
  for (const scope of allow) {
    if (!PATHLESS_SCOPES.includes(scope)) {
      throw new TypeError(`invalid scope "${scope}" in allow: expected one of ${PATHLESS_SCOPES.join(", ")}`);
    }
  }
  const scope = [...buildScopes(pathsByOperation), ...allow].join(" ");
  if (!scope) throw new TypeError("a token requires at least one scope");

  const nowSeconds = Date.now() / 1000;
  const claims = { iss: ISSUER, iat: Math.floor(nowSeconds), exp: Math.floor(nowSeconds + ttlSeconds) + 1, scope };
  if (subject) Object.assign(claims, { sub: subject });
  const signingInput = `${encodeSegment({ alg: "HS256", typ: "JWT" })}.${encodeSegment(claims)}`;
  const algorithm = { name: "HMAC", hash: "SHA-256" };
  const hmacKey = await crypto.subtle.importKey("raw", encodeUtf8(key), algorithm, false, ["sign"]);
  const signature = await crypto.subtle.sign(algorithm, hmacKey, encodeUtf8(signingInput));
  return `${signingInput}.${new Uint8Array(signature).toBase64(BASE64URL)}`;
}

/**
 * Return one scope for each path, which keeps the token short.
 * @param {Record<string, Paths | undefined>} pathsByOperation
 */
function buildScopes(pathsByOperation) {
  for (const name of Object.keys(pathsByOperation)) {
    if (!OPERATIONS.includes(name)) {
      throw new TypeError(`unknown option "${name}": expected ${OPERATIONS.join(", ")}, allow, subject or ttlSeconds`);
    }
  }
  /** @type {Map<string, string[]>} */
  const operationsByPath = new Map();
  for (const operation of OPERATIONS) {
    for (const path of [pathsByOperation[operation] ?? []].flat()) {
      operationsByPath.set(path, [...(operationsByPath.get(path) ?? []), operation]);
    }
  }
  return [...operationsByPath].map(([path, operations]) => {
    const names = operations.includes("all") ? "all" : operations.join("+");
    return `${names}:${encodeScopePath(path)}`;
  });
}

/** @param {string} path */
function encodeScopePath(path) {
  if (path === "*") return path;
  const encoded = encodePath(path);
  if (path.endsWith("/*")) {
    throw new TypeError(`invalid path "${path}": to match a prefix, end the path with a slash, such as chats/`);
  }
  return encoded;
}

/** @param {object} value */
function encodeSegment(value) {
  return encodeUtf8(JSON.stringify(value)).toBase64(BASE64URL);
}
