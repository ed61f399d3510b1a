// The usage that counts against a tenant's quota.
import { tenantPrefix } from "./paths.js";

/**
 * Return what a tenant stores, as its quota counts it. The latest writes may be missing.
 * @param {import("./cluster.js").Cluster} cluster Its token needs the `list` scope for the tenant's prefix.
 * @param {string} tenant The name that was passed to `tenantPrefix`.
 * @returns {Promise<{streams: number, storedBytes: number}>} Both are 0 unless the auth file has a `[tenants]` table.
 * @throws {import("./cluster.js").ClusterError} The cluster has rejected the request, or a shard is unavailable.
 */
export async function getTenantUsage(cluster, tenant) {
  const segment = tenantPrefix(tenant).split("/")[1];
  const url = new URL("../admin/usage", cluster.urlOf(""));
  const response = await cluster.request("GET", url, { query: { owner: `tenant ${segment}` } });
  const { streams, storedBytes } = (await response.json()).owners[0];
  return { streams, storedBytes };
}
