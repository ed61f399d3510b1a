/** Health verdicts for the cluster and its nodes. */

/** @typedef {{label: string, tone: string, detail?: string}} Health The label and tone of a badge, and the reason. */

const REJECTING_APPENDS = { label: "Rejecting appends", tone: "danger" };

/**
 * Return the health of the cluster.
 * @param {object} status A response of `GET /v1/admin/status`.
 * @returns {Health}
 */
export function assessHealth({ shards, nodes }) {
  const down = shards.filter((shard) => !isAvailable(shard)).length;
  if (down === 0) return assessAvailable(shards, nodes);
  const label = shards.length === 1 ? "No leader" : `${down} ${down === 1 ? "shard" : "shards"} unavailable`;
  return { label, tone: "danger" };
}

/**
 * Return the health of one of several shards.
 * @param {object} shard An entry of `shards` in the status.
 * @param {object[]} nodes The entries of `nodes` that belong to the shard.
 * @returns {Health}
 */
export function assessShard(shard, nodes) {
  if (!isAvailable(shard)) return { label: "Unavailable", tone: "danger", detail: shard.error };
  return assessAvailable([shard], nodes);
}

/** Return whether a shard serves requests. Followers name a dead leader until their election timeout. */
export function isAvailable({ leader, leaderConfirmed }) {
  return leader !== null && leaderConfirmed;
}

/**
 * Return the health of a shard's bucket.
 * @param {object} bucket The `bucket` of an entry of `shards` in the status.
 * @returns {Health}
 */
export function assessBucket({ lostBlocks, uploadFailing, inheritedObjects }) {
  const detail = inheritedObjects > 0 ? "The old prefix is still needed." : undefined;
  if (lostBlocks > 0) return { label: "Blocks lost", tone: "danger", detail };
  if (uploadFailing) return { label: "Uploads failing", tone: "warning", detail };
  return { label: "OK", tone: "success", detail };
}

function assessAvailable(shards, nodes) {
  if (nodes.some((node) => node.appendRejection)) return REJECTING_APPENDS;
  const buckets = shards.filter((shard) => shard.bucket).map((shard) => assessBucket(shard.bucket));
  const isHealthy = [...nodes.map(assessNode), ...buckets].every(({ tone }) => tone === "success");
  return isHealthy ? { label: "Healthy", tone: "success" } : { label: "Degraded", tone: "warning" };
}

/**
 * Return the health of a node.
 * @param {object} node An entry of `nodes` in the status.
 * @returns {Health}
 */
export function assessNode({ reachable, error, draining, appendRejection, notReady }) {
  if (!reachable) return { label: "Unreachable", tone: "danger", detail: error };
  if (draining) return { label: "Draining", tone: "warning" };
  if (appendRejection) return { ...REJECTING_APPENDS, detail: appendRejection };
  if (notReady.length > 0) return { label: "Not ready", tone: "warning", detail: notReady.join("; ") };
  return { label: "Ready", tone: "success" };
}
