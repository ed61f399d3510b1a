// Optimistic actions of a StreamDB from @durable-streams/state, and a second StreamDB that follows them.
import { createStateSchema, createStreamDB } from "@durable-streams/state/db";
import { run } from "./runner.mjs";

// The default of 5 seconds would make the result depend on the speed of the machine.
const TRANSACTION_TIMEOUT_MS = 100_000;

const anyValue = { "~standard": { version: 1, vendor: "tests", validate: (value) => ({ value }) } };
const state = createStateSchema({ rows: { schema: anyValue, type: "row", primaryKey: "id" } });

function defineActions({ db, stream }) {
  return {
    insert: {
      onMutate: (row) => db.collections.rows.insert(row),
      async mutationFn(row) {
        const txid = crypto.randomUUID();
        await stream.append(JSON.stringify(state.rows.insert({ value: row, headers: { txid } })));
        await db.utils.awaitTxId(txid, TRANSACTION_TIMEOUT_MS);
      },
    },
  };
}

await run({
  async write(url, messages, onError) {
    const streamOptions = { url, contentType: "application/json" };
    const db = createStreamDB({ streamOptions, state, actions: defineActions });
    await db.preload();
    const transactions = [];
    for await (const number of messages) {
      transactions.push(db.actions.insert({ id: String(number) }).isPersisted.promise.catch(onError));
    }
    await Promise.all(transactions);
    db.close();
  },

  async read(url, onMessage) {
    // The collection would hide a duplicate, so the reader reports the events.
    const onEvent = (event) => onMessage(Number(event.key));
    const db = createStreamDB({ streamOptions: { url, contentType: "application/json" }, state, onEvent });
    await db.preload();
    // A StreamDB reports that it has stopped by rejecting its pending waits.
    await db.utils.awaitTxId("never written", 2 ** 31 - 1);
  },
});
