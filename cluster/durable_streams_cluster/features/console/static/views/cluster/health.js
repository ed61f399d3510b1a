/** Health verdicts for the cluster and its nodes. */

/** @typedef {{label: string, tone: string, detail?: string}} Health The label and tone of a badge, and the reason. */

/**
 * Return the health of the cluster.
 * @param {object} status A response of `GET /v1/admin/status`.
 * @returns {Health}
 */
export function assessHealth({ shards, nodes }) {
  // Followers report a dead leader until their election timeout, so its name alone proves nothing.
  if (shards.some((shard) => !shard.leader || !shard.leaderConfirmed)) return { label: "No leader", tone: "danger" };
  if (nodes.some((node) => assessNode(node).tone !== "success")) return { label: "Degraded", tone: "warning" };
  return { label: "Healthy", tone: "success" };
}

/**
 * Return the health of a node.
 * @param {object} node An entry of `nodes` in the status.
 * @returns {Health}
 */
export function assessNode({ reachable, error, draining, notReady }) {
  if (!reachable) return { label: "Unreachable", tone: "danger", detail: error };
  if (draining) return { label: "Draining", tone: "warning" };
  if (notReady.length > 0) return { label: "Not ready", tone: "warning", detail: notReady.join("; ") };
  return { label: "Ready", tone: "success" };
}
