// The JavaScript readers of test_stream_identity.py, which describes the output.
// Usage: node clients.mjs STREAM_ROOT
import { stream } from "@durable-streams/client";
import { createStateSchema } from "@durable-streams/state/db";
import { connect } from "durable-streams-cluster";
import { connectStreamDB } from "durable-streams-cluster/stream-db";

const [root] = process.argv.slice(2);
const PATH = "app/rows";
const open = () => connect({ url: root, onRetry() {} });
const keysOf = (events) => events.map(({ key }) => key);

async function readOfficially(show, options) {
  const keys = [];
  const response = await stream({ url: root + PATH, ...options });
  response.closed.catch(() => {}); // The iteration throws the same error.
  for await (const event of response.jsonStream()) {
    keys.push(event.key);
    show(keys);
  }
}

async function readEvents(show, events) {
  let keys = [];
  for await (const event of events) {
    if (event.type === "error") throw event.error;
    if (event.type === "deleted") keys = [];
    if (event.type === "data") keys.push(...keysOf(event.data));
    show(keys);
  }
}

function readDatabase(show) {
  const schema = { "~standard": { version: 1, vendor: "tests", validate: (value) => ({ value }) } };
  const state = createStateSchema({ rows: { schema, type: "row", primaryKey: "id" } });
  return new Promise((_, onError) => {
    const db = connectStreamDB({ connection: open(), path: PATH, state, onError });
    const { rows } = db.collections;
    rows.subscribeChanges(() => show([...rows.keys()].sort()));
    db.preload().catch(onError);
  });
}

const READERS = {
  "official long poll": (show) => readOfficially(show, { live: "long-poll" }),
  "official SSE": (show) => readOfficially(show, { live: "sse" }),
  "official client with connect": (show) => readOfficially(show, { live: "sse", fetch: open().fetch }),
  followStream: (show) => readEvents(show, open().followStream(PATH)),
  follow: (show) => readEvents(show, open().follow("app/")),
  connectStreamDB: readDatabase,
};

console.log(JSON.stringify({ clients: Object.keys(READERS) }));
for (const [client, read] of Object.entries(READERS)) {
  const report = (fields) => console.log(JSON.stringify({ client, ...fields }));
  read((keys) => report({ keys })).catch((error) => report({ error: String(error.status ?? error) }));
}
