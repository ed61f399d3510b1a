/** Health verdicts for the cluster and its nodes. */

/** @import { Tone } from "../../components/page.js" */
/** @import { BucketStatus, NodeStatus, ShardStatus, Status } from "./status.js" */

/** @typedef {{label: string, tone: Tone, detail?: ?string}} Health The label and tone of a badge, and the reason. */

/** @type {Health} */
const REJECTING_APPENDS = { label: "Rejecting appends", tone: "danger" };
/** @type {Record<string, Health>} */
const WRITE_MODES = {
  sealed: {
    label: "Sealed",
    tone: "warning",
    detail: "It rejects writes, because another deployment may have replaced it.",
  },
  "read-only": {
    label: "Read-only",
    tone: "warning",
    detail: 'It rejects writes until you run "durable-streams admin read-only off".',
  },
};

/** Return the status without the rejections of read-only shards, which are not failures of their nodes. */
export function omitExpectedRejections(status) {
  const isExpected = (node) => status.shards[node.shard].writeMode in WRITE_MODES;
  const nodes = status.nodes.map((node) => (isExpected(node) ? { ...node, appendRejection: null } : node));
  return { ...status, nodes };
}

/**
 * Return the health of the cluster.
 * @param {Status} status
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
 * @param {ShardStatus} shard
 * @param {NodeStatus[]} nodes The entries of `nodes` that belong to the shard.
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
 * @param {BucketStatus} bucket
 * @returns {Health}
 */
export function assessBucket({ lostObjects, readFailing, uploadFailing, sweepFailing, inheritedObjects }) {
  const detail = inheritedObjects > 0 ? "The old prefix is still needed." : undefined;
  if (lostObjects > 0) return { label: "Objects lost", tone: "danger", detail };
  if (readFailing) return { label: "Reads failing", tone: "warning", detail };
  if (uploadFailing) return { label: "Uploads failing", tone: "warning", detail };
  if (sweepFailing) return { label: "Sweeps failing", tone: "warning", detail };
  return { label: "OK", tone: "success", detail };
}

/**
 * Return a sentence for each restricted write mode and for each failing node.
 * @param {Status} status
 */
export function listProblems({ shards, nodes }) {
  const problems = [];
  for (const [mode, { detail }] of Object.entries(WRITE_MODES)) {
    const affected = shards.filter((shard) => shard.writeMode === mode);
    const subjects = affected.length === shards.length ? ["The deployment"] : affected.map(({ id }) => `Shard ${id}`);
    problems.push(...subjects.map((subject) => `${subject} is ${mode}. ${detail}`));
  }
  const shardsByProblem = new Map();
  for (const node of nodes) {
    const { label, tone } = assessNode(node);
    if (tone === "success") continue;
    const problem = `Node ${node.node} is ${label.toLowerCase()}`;
    shardsByProblem.set(problem, [...(shardsByProblem.get(problem) ?? []), node.shard]);
  }
  for (const [problem, ids] of shardsByProblem) {
    const location = ids.length === shards.length ? "" : ` in shard${ids.length > 1 ? "s" : ""} ${ids.join(", ")}`;
    problems.push(`${problem}${location}.`);
  }
  return problems;
}

/** @returns {Health} */
function assessAvailable(shards, nodes) {
  const restricted = shards.find((shard) => shard.writeMode in WRITE_MODES);
  if (restricted) return { ...WRITE_MODES[restricted.writeMode], detail: undefined };
  if (nodes.some((node) => node.appendRejection)) return REJECTING_APPENDS;
  const buckets = shards.filter((shard) => shard.bucket).map((shard) => assessBucket(shard.bucket));
  const isHealthy = [...nodes.map(assessNode), ...buckets].every(({ tone }) => tone === "success");
  return isHealthy ? { label: "Healthy", tone: "success" } : { label: "Degraded", tone: "warning" };
}

/**
 * Return the health of a node.
 * @param {NodeStatus} node
 * @returns {Health}
 */
export function assessNode({ reachable, error, draining, appendRejection, notReady }) {
  if (!reachable) return { label: "Unreachable", tone: "danger", detail: error };
  if (draining) return { label: "Draining", tone: "warning" };
  if (appendRejection) return { ...REJECTING_APPENDS, detail: appendRejection };
  if (notReady.length > 0) return { label: "Not ready", tone: "warning", detail: notReady.join("; ") };
  return { label: "Ready", tone: "success" };
}
