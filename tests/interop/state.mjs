// Usage: node state.mjs BASE_URL
// Materializes a stream into a live database with @durable-streams/state and TanStack DB.

import assert from "node:assert/strict";
import { DurableStream } from "@durable-streams/client";
import { createLiveQueryCollection, createStateSchema, createStreamDB, eq } from "@durable-streams/state/db";
import { eventually } from "./eventually.mjs";

/** The default of 5 seconds is too short for a busy machine. */
const TXID_TIMEOUT_MS = 60_000;

const [base] = process.argv.slice(2);
const url = `${base}/v1/stream/npm-state`;
const any = { "~standard": { version: 1, vendor: "tests", validate: (value) => ({ value }) } };
const state = createStateSchema({
  users: { schema: any, type: "user", primaryKey: "id" },
  notes: { schema: any, type: "note", primaryKey: "id" },
});

const stream = await DurableStream.create({ url, contentType: "application/json" });
const write = (event) => stream.append(JSON.stringify(event));
const rows = (db, name = "users") =>
  Object.fromEntries([...db.collections[name].entries()].map(([key, row]) => [key, row.team]));

const before = crypto.randomUUID();
await write(state.users.insert({ value: { id: "ann", team: "red" }, headers: { txid: before } }));
await write(state.users.insert({ value: { id: "bob", team: "red" } }));
await write(state.users.delete({ key: "bob", oldValue: { id: "bob" } }));

const events = [];
const db = createStreamDB({
  stream,
  state,
  onEvent: (event) => events.push(event),
  actions: ({ db: actionDb, stream: actionStream }) => ({
    join: {
      onMutate: ({ id, team }) => actionDb.collections.users.insert({ id, team }),
      mutationFn: async ({ id, team, fails }) => {
        if (fails) throw new Error("injected failure");
        const txid = crypto.randomUUID();
        await actionStream.append(JSON.stringify(state.users.insert({ value: { id, team }, headers: { txid } })));
        await actionDb.utils.awaitTxId(txid, TXID_TIMEOUT_MS);
      },
    },
  }),
});
await db.preload();
assert.deepEqual(rows(db), { ann: "red" });
assert.ok(
  events.every((event) => /^\d{16}_\d{16}$/.test(event.headers.offset)),
  "every event must have an offset header",
);
await db.utils.awaitTxId(before, TXID_TIMEOUT_MS);

// Live updates and upserts are applied.
const txid = crypto.randomUUID();
await write(state.users.update({ value: { id: "ann", team: "blue" } }));
await write(state.users.upsert({ value: { id: "eve", team: "blue" } }));
await write(state.notes.upsert({ value: { id: "1", team: "-" }, headers: { txid } }));
await db.utils.awaitTxId(txid, TXID_TIMEOUT_MS);
assert.deepEqual([rows(db), rows(db, "notes")], [{ ann: "blue", eve: "blue" }, { 1: "-" }]);

const blue = createLiveQueryCollection((query) =>
  query.from({ user: db.collections.users }).where(({ user }) => eq(user.team, "blue")),
);
await blue.preload();
assert.equal(blue.size, 2);

// An optimistic write is visible immediately and is rolled back if it fails.
const joining = db.actions.join({ id: "kim", team: "blue" });
assert.equal(rows(db).kim, "blue");
await joining.isPersisted.promise;
await eventually(() => assert.equal(blue.size, 3));
const failing = db.actions.join({ id: "tom", team: "blue", fails: true });
assert.equal(rows(db).tom, "blue");
await assert.rejects(failing.isPersisted.promise);
assert.equal(rows(db).tom, undefined);

// A client that connects later sees the same rows.
const other = createStreamDB({ streamOptions: { url, contentType: "application/json" }, state });
await other.preload();
assert.deepEqual(rows(other), { ann: "blue", eve: "blue", kim: "blue" });
await write(state.users.delete({ key: "eve", oldValue: { id: "eve" } }));
for (const client of [db, other]) await eventually(() => assert.equal(rows(client).eve, undefined));

db.close();
other.close();
console.log("ok");
