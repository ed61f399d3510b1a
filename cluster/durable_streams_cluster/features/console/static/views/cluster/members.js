/** The members table of one Raft group. */

import { button } from "../../components/button.js";
import { badge, card } from "../../components/page.js";
import { liveValue } from "../../components/stale.js";
import { table } from "../../components/table.js";
import { h } from "../../lib/dom.js";
import { formatBytes, formatCount } from "../../lib/format.js";
import { assessNode } from "./health.js";
import { openTransferDialog } from "./transfer.js";

/** @import { Column } from "../../components/table.js" */
/** @import { Health } from "./health.js" */
/** @import { NodeStatus, ShardStatus } from "./status.js" */

export const UNKNOWN = "–";

/** The used fraction of a disk from which its meter has the warning color. */
const DISK_WARNING_FRACTION = 0.9;

/** @type {Column[]} */
const COLUMNS = [
  { header: "Node", cell: ({ member }) => h("strong", {}, member.node) },
  { header: "Role", cell: ({ member }) => roleCell(member) },
  { header: "Status", cell: ({ node }) => healthCell(assessNode(node)) },
  { header: "Peer address", class: "mono", cell: ({ member }) => member.address || UNKNOWN },
  { header: "Applied index", align: "end", cell: ({ member }) => indexCell(member) },
  { header: "Replication lag", align: "end", cell: ({ member }) => liveValue(lagCell(member)) },
  { header: "Disk", cell: ({ node }) => diskCell(node) },
  { header: "Version", class: "mono", cell: ({ node }) => node.version ?? UNKNOWN },
];

/**
 * Create the card. `update` takes an entry of `shards` and its `nodes`.
 * @param {?number} shardId Null if the deployment has one shard.
 * @returns {{element: HTMLElement, update: (shard: ShardStatus, nodes: NodeStatus[]) => void}}
 */
export function membersCard(shardId) {
  const title = shardId === null ? "Members" : `Members of shard ${shardId}`;
  let latestShard;
  const members = table({ label: title, columns: COLUMNS, rowKey: ({ member }) => member.node, stacksOnPhone: true });
  const transferButton = button({
    label: "Transfer leadership",
    icon: "crown",
    onclick: () => openTransferDialog(latestShard, { isOnlyShard: shardId === null }),
  });
  return {
    element: card({ title, actions: [transferButton], isFlush: true }, members.element),
    update(shard, nodes) {
      latestShard = shard;
      // The button stays enabled during an election, because disabling it would drop the keyboard focus.
      transferButton.hidden = shard.members.length < 2;
      const nodesByName = new Map(nodes.map((node) => [node.node, node]));
      members.setRows(shard.members.map((member) => ({ member, node: nodesByName.get(member.node) })));
    },
  };
}

function roleCell({ role, voter }) {
  if (!voter) return badge("Learner", "neutral");
  if (role === "leader") return badge("Leader", "accent");
  if (role === "candidate") return badge("Candidate", "warning");
  return role === "follower" ? badge("Follower", "neutral") : UNKNOWN;
}

/**
 * Return the content of a table cell.
 * @param {Health} health
 */
export function healthCell({ label, tone, detail }) {
  return [badge(label, tone), detail ? h("div", { class: "member-detail live-detail muted" }, detail) : null];
}

function indexCell({ appliedIndex }) {
  return appliedIndex === null ? UNKNOWN : formatCount(appliedIndex);
}

function lagCell({ lag }) {
  if (lag === null) return UNKNOWN;
  return `${formatCount(lag)} ${lag === 1 ? "entry" : "entries"}`;
}

function diskCell({ reachable, diskFreeBytes, diskSizeBytes }) {
  if (!reachable) return UNKNOWN;
  if (diskSizeBytes === 0) return "In memory";
  const used = 1 - diskFreeBytes / diskSizeBytes;
  return h(
    "div",
    { class: "member-disk" },
    h("span", {
      class: ["disk-meter", used >= DISK_WARNING_FRACTION && "is-low"],
      style: { "--used": `${Math.round(used * 100)}%` },
    }),
    `${formatBytes(diskFreeBytes)} free of ${formatBytes(diskSizeBytes)}`,
  );
}
