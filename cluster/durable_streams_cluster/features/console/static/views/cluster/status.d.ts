/** The fields of `GET /v1/admin/status` that the typed functions of the cluster view read. */

import type { Histogram } from "./histogram.js";

export interface Status {
  shards: ShardStatus[];
  /** One entry for each member of each shard. */
  nodes: NodeStatus[];
  gateway: { traffic: { liveReaders: number } } | null;
}

export interface ShardStatus {
  id: number;
  leader: string | null;
  leaderConfirmed: boolean;
  writeMode: string;
  error?: string | null;
  members: { node: string; voter: boolean; reachable: boolean }[];
  bucket: BucketStatus | null;
}

export interface BucketStatus {
  inheritedObjects: number;
  lostObjects: number;
  readFailing: boolean;
  uploadFailing: boolean;
  sweepFailing: boolean;
}

export interface NodeStatus {
  node: string;
  shard: number;
  reachable: boolean;
  error?: string | null;
  draining: boolean;
  appendRejection: string | null;
  notReady: string[];
  traffic: Traffic | null;
}

export interface Traffic {
  runId: string;
  uptimeSeconds: number;
  liveReaders: number;
  latency: { append: Histogram };
}
