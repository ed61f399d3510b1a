/** The subject of the tokens that the backend mints for itself. It owns the backend's subscriptions. */
export declare const BACKEND_SUBJECT = "durable-streams-backend";
export type Paths = string | string[];
export type Grants = {
    /**
     * The paths that the holder may read, including live reads.
     */
    read?: Paths;
    /**
     * The paths that the holder may append to and close.
     */
    append?: Paths;
    /**
     * The paths that the holder may create.
     */
    create?: Paths;
    /**
     * The paths that the holder may delete and trim, and whose lifetime it may change.
     */
    delete?: Paths;
    /**
     * The prefixes whose streams the holder may list.
     */
    list?: Paths;
    /**
     * The paths that the holder may watch with subscriptions, which also require `read`.
     */
    subscribe?: Paths;
    /**
     * The paths that the holder may name as the wake stream of a subscription.
     */
    wake?: Paths;
    /**
     * The paths on which the holder may perform all seven operations.
     */
    all?: Paths;
    /**
     * The scopes that have no path.
     */
    allow?: ("admin" | "proxy" | "revoke" | "delegate")[];
    /**
     * The user's name. Limits apply per subject, and `logout` needs one.
     */
    subject?: string;
    /**
     * The token's lifetime. The default is one hour.
     */
    ttlSeconds?: number;
};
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
export declare function mint(key: string, grants: Grants): Promise<string>;
/**
 * Create the token that a backend uses for its own requests.
 * @param {string} key
 */
export declare function mintBackendToken(key: string): Promise<string>;
