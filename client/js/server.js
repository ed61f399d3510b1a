// The entry point for backends. It uses only Web APIs. SPDX-License-Identifier: Apache-2.0
export { Cluster, ClusterError } from "./server/cluster.js";
export { tenantPrefix } from "./server/paths.js";
export { mint } from "./server/tokens.js";
