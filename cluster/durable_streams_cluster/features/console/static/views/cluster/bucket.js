/** The table of each shard's use of its bucket. */

import { card } from "../../components/page.js";
import { table } from "../../components/table.js";
import { formatBytes, formatCount } from "../../lib/format.js";
import { assessBucket } from "./health.js";
import { healthCell, UNKNOWN } from "./members.js";

/** @import { Column } from "../../components/table.js" */
/** @import { ShardStatus } from "./status.js" */

const SHARD_COLUMN = { header: "Shard", cell: ({ id }) => String(id) };
/** @type {Column[]} */
const COLUMNS = [
  { header: "URL", class: "mono", cell: ({ bucket }) => bucket.url },
  { header: "Prefix", class: "mono", cell: ({ bucket }) => bucket.prefix || UNKNOWN },
  { header: "Status", cell: ({ bucket }) => healthCell(assessBucket(bucket)) },
  { header: "Live objects", align: "end", cell: ({ bucket }) => formatCount(bucket.liveObjects) },
  { header: "Inherited objects", align: "end", cell: ({ bucket }) => formatCount(bucket.inheritedObjects) },
  { header: "Size", align: "end", cell: ({ bucket }) => formatBytes(bucket.liveBytes) },
];

/**
 * Create the card, which is hidden unless a shard has a bucket. `update` takes `shards` of the status.
 * @returns {{element: HTMLElement, update: (shards: ShardStatus[]) => void}}
 */
export function bucketCard({ isSharded }) {
  const buckets = table({ label: "Bucket", columns: isSharded ? [SHARD_COLUMN, ...COLUMNS] : COLUMNS });
  const element = card({ title: "Bucket", isFlush: true }, buckets.element);
  return {
    element,
    update(shards) {
      const rows = shards.filter((shard) => shard.bucket);
      element.hidden = rows.length === 0;
      buckets.setRows(rows);
    },
  };
}
