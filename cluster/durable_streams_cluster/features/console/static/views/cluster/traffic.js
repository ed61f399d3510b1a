/** The cluster's recent traffic, computed from the cumulative counters in successive status responses. */

import { quantile, subtract, sum } from "./histogram.js";

/** How long points are kept. */
const RETENTION_MS = 5 * 60_000;

/** Samples that are further apart, such as those before and after the tab was hidden, yield no rates. */
const MAX_INTERVAL_MS = 15_000;

/**
 * @typedef {object} TrafficPoint The traffic of all reachable nodes since the previous point. Null means unknown.
 * @property {number} timeMs Unix time of the browser.
 * @property {?number} [appendsPerS]
 * @property {?number} [appendBytesPerS]
 * @property {?number} [readBytesPerS]
 * @property {?number} [latencyP50S]
 * @property {?number} [latencyP99S]
 * @property {?number} [readers]
 * @property {?number} [gatewayReaders] Readers of the gateway that serves the console, if one does.
 * @property {string[]} newLeaders The nodes that became leader since the previous point.
 */

/**
 * A sliding window of traffic points.
 *
 * Counters are compared per process and only then added up. A difference of cluster totals would turn negative when a
 * node stops or restarts, and spike when it becomes reachable again.
 */
export class TrafficHistory {
  /** @type {TrafficPoint[]} Oldest first. */
  points = [];
  #samplesByRunId = new Map();
  #leadersByShard = new Map();

  /**
   * Add a point for a response of `GET /v1/admin/status`.
   * @param {import("./status.js").Status} status
   * @param {number} timeMs When the response arrived.
   */
  record(status, timeMs) {
    const last = this.points.at(-1);
    if (last && timeMs - last.timeMs > MAX_INTERVAL_MS) {
      // A point without values interrupts the lines of the charts.
      this.points.push({ timeMs: last.timeMs + 1, newLeaders: [] });
      this.#samplesByRunId.clear();
    }
    const samples = status.nodes.flatMap((node) => node.traffic ?? []);
    const intervals = samples
      .map((later) => ({ later, earlier: this.#samplesByRunId.get(later.runId) }))
      .filter(({ later, earlier }) => earlier && later.uptimeSeconds > earlier.uptimeSeconds);
    const latencies = intervals.map(({ later, earlier }) => subtract(later.latency.append, earlier.latency.append));
    this.points.push({
      timeMs,
      appendsPerS: totalRate(intervals, "appends"),
      appendBytesPerS: totalRate(intervals, "appendBytes"),
      readBytesPerS: totalRate(intervals, "readBytes"),
      latencyP50S: quantile(0.5, latencies),
      latencyP99S: quantile(0.99, latencies),
      readers: sum(samples.map((sample) => sample.liveReaders)),
      gatewayReaders: status.gateway?.traffic.liveReaders,
      newLeaders: this.#trackLeaders(status.shards),
    });
    this.points = this.points.filter((point) => timeMs - point.timeMs <= RETENTION_MS);
    this.#samplesByRunId = new Map(samples.map((sample) => [sample.runId, sample]));
  }

  #trackLeaders(shards) {
    const newLeaders = [];
    for (const { id, leader } of shards.filter((shard) => shard.leader)) {
      if (this.#leadersByShard.has(id) && this.#leadersByShard.get(id) !== leader) {
        newLeaders.push(shards.length > 1 ? `${leader} (shard ${id})` : leader);
      }
      this.#leadersByShard.set(id, leader);
    }
    return newLeaders;
  }
}

/** Return the sum of a counter's rates. Each process supplies its own clock, so network delay does not distort them. */
function totalRate(intervals, counter) {
  if (intervals.length === 0) return null;
  const rates = intervals.map(
    ({ later, earlier }) => (later[counter] - earlier[counter]) / (later.uptimeSeconds - earlier.uptimeSeconds),
  );
  return sum(rates);
}
