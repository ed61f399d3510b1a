// Usage: node state_reader.mjs URL TXID
// Materializes a state stream live until transaction TXID is visible, then prints all rows as JSON.

import { createStateSchema, createStreamDB } from "@durable-streams/state/db";

const [url, txid] = process.argv.slice(2);
const any = { "~standard": { version: 1, vendor: "tests", validate: (value) => ({ value }) } };
const state = createStateSchema({
  users: { schema: any, type: "user", primaryKey: "id" },
  notes: { schema: any, type: "note", primaryKey: "id" },
});
let batches = 0;
const db = createStreamDB({
  streamOptions: { url, contentType: "application/json" },
  state,
  onBatch: () => (batches += 1),
});
await db.preload();
console.log("ready");
await db.utils.awaitTxId(txid, 600_000);
// Both libraries add internal properties to rows, such as _seq and $synced.
const withoutInternals = (row) => Object.fromEntries(Object.entries(row).filter(([name]) => !/^[$_]/.test(name)));
const rows = (collection) =>
  Object.fromEntries([...collection.entries()].map(([key, row]) => [key, withoutInternals(row)]));
const all = { batches, user: rows(db.collections.users), note: rows(db.collections.notes) };
process.stdout.write(`${JSON.stringify(all)}\n`, () => process.exit(0));
