/**
 * Return what a tenant stores, as its quota counts it. The latest writes may be missing.
 * @param {import("./cluster.js").Cluster} cluster Its token needs the `list` scope for the tenant's prefix.
 * @param {string} tenant The name that was passed to `tenantPrefix`.
 * @returns {Promise<{streams: number, storedBytes: number}>} Both are 0 unless the auth file has a `[tenants]` table.
 * @throws {import("./cluster.js").ClusterError} The cluster has rejected the request, or a shard is unavailable.
 */
export declare function getTenantUsage(cluster: import("./cluster.js").Cluster, tenant: string): Promise<{
    streams: number;
    storedBytes: number;
}>;
