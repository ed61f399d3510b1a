/**
 * Return the path prefix of all streams of a tenant, without percent-encoding.
 * @param {string} tenant The name of a user or an organization. It is escaped unless it is one valid path segment.
 * @returns {string} `tenants/TENANT/`.
 * @throws {TypeError} The name is empty or not a string.
 */
export declare function tenantPrefix(tenant: string): string;
/**
 * Return a name as one path segment. Two names never share a segment.
 * @param {string} name
 */
export declare function escapeSegment(name: string): string;
/**
 * Return the name that `escapeSegment` has turned into a segment. A lone surrogate is not restored.
 * @param {string} segment
 */
export declare function unescapeSegment(segment: string): string;
/**
 * Percent-encode a path or a prefix.
 * @param {string} path
 * @throws {TypeError} The path is invalid. In a URL, a `..` segment would reach another tenant's streams.
 */
export declare function encodePath(path: string): string;
