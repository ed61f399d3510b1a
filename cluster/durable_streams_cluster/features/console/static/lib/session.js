/** The caller's permissions. Views use them to hide what is not allowed; only the server enforces them. */

import { getJson, RESERVED_PREFIX } from "./api.js";

/**
 * @typedef {object} Caller A response of `GET /v1/whoami`.
 * @property {boolean} authEnabled
 * @property {boolean} anonymous
 * @property {?string} name
 * @property {boolean} admin
 * @property {string[]} scopes
 * @property {?string} expiresAt
 * @property {{kind: "node" | "gateway", version: string}} server
 * @property {Record<string, string[]>} grants The paths and prefixes on which each operation is allowed.
 */

/** @type {Caller} The last response. No view is rendered before the first one has arrived. */
let caller;

/** Fetch the permissions of the current token. */
export async function loadSession(signal) {
  caller = await getJson("v1/whoami", { signal });
}

/** The permissions that {@link loadSession} fetched. */
export const session = {
  get isAuthEnabled() {
    return caller.authEnabled;
  },
  /** Whether authentication is on and the browser presented no credentials. */
  get isAnonymous() {
    return caller.authEnabled && caller.anonymous;
  },
  /** The name of the principal, or null. */
  get name() {
    return caller.name;
  },
  get isAdmin() {
    return caller.admin;
  },
  get maySubscribe() {
    return this.canAny("subscribe");
  },
  /** The scopes as they are written in the token, such as `read+append:chats/`. */
  get scopes() {
    return caller.scopes;
  },
  /** When the token expires, in RFC 3339 format, or null. */
  get expiresAt() {
    return caller.expiresAt;
  },
  /** The `kind` ("node" or "gateway") and `version` of the server. */
  get server() {
    return caller.server;
  },
  /** The prefixes that may be listed. The empty prefix means all streams. */
  get listPrefixes() {
    return caller.grants.list.filter(isPrefix);
  },
  /** The streams that scopes name individually for reading. */
  get readablePaths() {
    return caller.grants.read.filter((grant) => !isPrefix(grant));
  },
  /** Return whether an operation, such as "read" or "append", is allowed on a stream. */
  can(operation, path) {
    return caller.grants[operation].some((grant) => (isPrefix(grant) ? covers(grant, path) : grant === path));
  },
  /** Return whether the streams under a prefix may be listed. */
  canList(prefix) {
    return this.listPrefixes.some((grant) => covers(grant, prefix));
  },
  /** Return whether an operation is allowed on at least one stream. */
  canAny(operation) {
    return caller.grants[operation].length > 0;
  },
};

function isPrefix(grant) {
  return grant === "" || grant.endsWith("/");
}

function covers(prefix, path) {
  return prefix === "" ? !path.startsWith(RESERVED_PREFIX) : path.startsWith(prefix);
}
