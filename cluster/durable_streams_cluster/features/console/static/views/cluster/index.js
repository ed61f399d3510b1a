/** The cluster view: health, traffic charts, and the members of each Raft group. */

import { badge, pageHeader, stat } from "../../components/page.js";
import { h, loadStyles } from "../../lib/dom.js";
import { keepUpdated } from "../../lib/live.js";
import { patch } from "../../lib/patch.js";
import { bucketCard } from "./bucket.js";
import { assessHealth, isAvailable, omitExpectedRejections } from "./health.js";
import { membersCard } from "./members.js";
import { showProblems } from "./problems.js";
import { countReachable, shardsCard } from "./shards.js";
import { TrafficHistory } from "./traffic.js";
import { trafficCharts } from "./traffic-charts.js";

await loadStyles(new URL("./cluster.css", import.meta.url));

/** Outlives the view, so that the charts keep their data while the user visits another page. */
const trafficHistory = new TrafficHistory();

/** Render `#/cluster`. */
export async function render({ root, signal }) {
  const healthBadge = h("span", { role: "status" });
  const problems = h("div", { class: "live-detail" });
  const summary = h("div", { class: "grid" });
  const members = h("div", { class: "stack" });
  const cardsByShard = new Map();
  const overview = shardsCard();
  let buckets;
  let charts;
  let isSharded;

  function update(response) {
    const status = omitExpectedRejections(response);
    showProblems(problems, status);
    const health = assessHealth(status);
    patch(healthBadge, badge(health.label, health.tone));
    patch(summary, ...summaryStats(status));
    isSharded = status.shards.length > 1;
    const rows = status.shards.map((shard) => ({
      shard,
      nodes: status.nodes.filter((node) => node.shard === shard.id),
    }));
    overview.setRows(rows);
    for (const { shard, nodes } of rows) {
      if (!cardsByShard.has(shard.id)) {
        cardsByShard.set(shard.id, membersCard(isSharded ? shard.id : null));
        members.append(cardsByShard.get(shard.id).element);
      }
      cardsByShard.get(shard.id).update(shard, nodes);
    }
    buckets ??= bucketCard({ isSharded });
    buckets.update(status.shards);
    trafficHistory.record(status, Date.now());
    charts ??= trafficCharts({ hasGateway: status.gateway !== null });
    charts.setPoints(trafficHistory.points);
  }

  const notice = await keepUpdated("v1/admin/status", update, { root, signal, onStale: () => charts.markStale() });
  // The members of many shards would push the charts far down the page.
  const sections = isSharded
    ? [overview.element, buckets.element, charts.element, members]
    : [members, buckets.element, charts.element];
  root.append(pageHeader({ title: "Cluster", badges: [healthBadge] }), notice.element, problems, summary, ...sections);
}

function summaryStats({ cluster, servedBy, shards, nodes, gateway }) {
  const reachable = nodes.filter((node) => node.reachable);
  const versions = [...new Set(reachable.map((node) => node.version))].sort();
  return [
    leaderStat(shards),
    stat({
      label: shards.length > 1 ? "Reachable members" : "Reachable nodes",
      value: countReachable(nodes),
      hint: `Cluster ${cluster}`,
    }),
    stat({
      label: "Version",
      value: versions.join(", "),
      hint: versions.length > 1 ? "Nodes run different versions" : "On all reachable nodes",
    }),
    stat({
      label: "Connected to",
      value: gateway ? "Gateway" : servedBy.node,
      hint: gateway ? `Version ${gateway.version}, through ${servedBy.node}` : "Serves this page",
    }),
  ];
}

function leaderStat(shards) {
  if (shards.length === 1) {
    return stat({ label: "Leader", value: shards[0].leader ?? "None", hint: `Term ${shards[0].term}` });
  }
  const available = shards.filter(isAvailable);
  const leaders = new Set(available.map((shard) => shard.leader));
  return stat({
    label: "Available shards",
    value: `${available.length} of ${shards.length}`,
    hint: `Led by ${leaders.size} ${leaders.size === 1 ? "node" : "nodes"}`,
  });
}
