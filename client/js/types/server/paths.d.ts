/**
 * Return the path prefix of all streams of a tenant, without percent-encoding.
 * @param {string} tenant The name of a user or an organization. It is escaped unless it is one valid path segment.
 * @returns {string} `tenants/TENANT/`.
 * @throws {TypeError} The name is empty or not a string.
 */
export declare function tenantPrefix(tenant: string): string;
/**
 * Percent-encode a path or a prefix.
 * @param {string} path
 * @throws {TypeError} The path is invalid. In a URL, a `..` segment would reach another tenant's streams.
 */
export declare function encodePath(path: string): string;
