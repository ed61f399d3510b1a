/** The overview table of a deployment with several shards. */

import { card } from "../../components/page.js";
import { liveValue } from "../../components/stale.js";
import { table } from "../../components/table.js";
import { h } from "../../lib/dom.js";
import { formatCount } from "../../lib/format.js";
import { assessShard } from "./health.js";
import { healthCell, UNKNOWN } from "./members.js";

/** @import { Column } from "../../components/table.js" */
/** @import { NodeStatus, ShardStatus } from "./status.js" */

/** @type {Column[]} */
const COLUMNS = [
  { header: "Shard", cell: ({ shard }) => h("strong", {}, String(shard.id)) },
  { header: "Status", cell: ({ shard, nodes }) => healthCell(assessShard(shard, nodes)) },
  { header: "Leader", cell: ({ shard }) => liveValue(shard.leader ?? "None") },
  { header: "Term", align: "end", cell: ({ shard }) => countCell(shard.term || null) },
  { header: "Reachable members", align: "end", cell: ({ nodes }) => liveValue(countReachable(nodes)) },
  { header: "Streams", align: "end", cell: ({ shard }) => countCell(shard.streams) },
];

/**
 * Create the card. `setRows` takes each entry of `shards` in the status with its `nodes`.
 * @returns {{element: HTMLElement, setRows: (rows: {shard: ShardStatus, nodes: NodeStatus[]}[]) => void}}
 */
export function shardsCard() {
  const shards = table({ label: "Shards", columns: COLUMNS });
  return { element: card({ title: "Shards", isFlush: true }, shards.element), setRows: shards.setRows };
}

/** Return a text such as "2 of 3". */
export function countReachable(nodes) {
  return `${nodes.filter((node) => node.reachable).length} of ${nodes.length}`;
}

function countCell(count) {
  return count === null ? UNKNOWN : formatCount(count);
}
