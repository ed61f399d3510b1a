/** The cluster view: health, traffic charts, and the members of each Raft group. */

import { badge, pageHeader, stat } from "../../components/page.js";
import { h, loadStyles } from "../../lib/dom.js";
import { keepUpdated } from "../../lib/live.js";
import { patch } from "../../lib/patch.js";
import { assessHealth } from "./health.js";
import { membersCard } from "./members.js";
import { trafficCharts } from "./traffic-charts.js";
import { TrafficHistory } from "./traffic.js";

await loadStyles(new URL("./cluster.css", import.meta.url));

/** Outlives the view, so that the charts keep their data while the user visits another page. */
const trafficHistory = new TrafficHistory();

/** Render `#/cluster`. */
export async function render({ root, signal }) {
  const healthBadge = h("span", { role: "status" });
  const summary = h("div", { class: "grid" });
  const members = h("div", { class: "stack" });
  const cardsByShard = new Map();
  let charts;

  function update(status) {
    const health = assessHealth(status);
    patch(healthBadge, badge(health.label, health.tone));
    patch(summary, ...summaryStats(status));
    for (const shard of status.shards) {
      if (!cardsByShard.has(shard.id)) {
        cardsByShard.set(shard.id, membersCard(status.shards.length > 1 ? `Members of shard ${shard.id}` : "Members"));
        members.append(cardsByShard.get(shard.id).element);
      }
      cardsByShard.get(shard.id).update(shard, status.nodes);
    }
    trafficHistory.record(status, Date.now());
    charts ??= trafficCharts({ hasGateway: status.gateway !== null });
    charts.setPoints(trafficHistory.points);
  }

  const notice = await keepUpdated("v1/admin/status", update, signal);
  root.append(pageHeader({ title: "Cluster", badges: [healthBadge] }), notice, summary, members, charts.element);
}

function summaryStats({ cluster, servedBy, shards, nodes, gateway }) {
  const reachable = nodes.filter((node) => node.reachable);
  const versions = [...new Set(reachable.map((node) => node.version))].sort();
  return [
    leaderStat(shards),
    stat({ label: "Reachable nodes", value: `${reachable.length} of ${nodes.length}`, hint: `Cluster ${cluster}` }),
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
  const withLeader = shards.filter((shard) => shard.leader);
  return stat({ label: "Shards with a leader", value: `${withLeader.length} of ${shards.length}` });
}
