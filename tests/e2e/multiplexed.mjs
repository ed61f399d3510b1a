// The page of test_multiplexed.py. It reports when it is ready, and again when all chats have been closed.
import { stream } from "@durable-streams/client";
import { createStateSchema } from "@durable-streams/state/db";
import { connectStreamDB } from "durable-streams-cluster/stream-db";
import { connectYjs } from "durable-streams-cluster/yjs";
import { Awareness } from "y-protocols/awareness";
import * as Y from "yjs";

const query = new URLSearchParams(location.search);
const origins = query.getAll("origin");
const root = `${origins[0]}/v1/stream/`;
const report = (body) => fetch("/report", { method: "POST", body: JSON.stringify(body) });
const sleep = (delayMs) => new Promise((resolve) => setTimeout(resolve, delayMs));

async function followChat(connection, number) {
  const live = number % 2 ? "sse" : "long-poll";
  const response = await stream({ url: `${root}chats/${number}`, live, fetch: connection.fetch });
  return async () => {
    const messages = [];
    for await (const message of response.jsonStream()) messages.push(message);
    return messages;
  };
}

/** Return the events of each stream under the prefix, once all of them are closed or deleted. */
async function followRuns(connection) {
  const runs = {};
  for await (const { type, path, data } of connection.follow("runs/")) {
    if (path) {
      runs[path] ??= [];
      runs[path].push(...(data ?? [type]));
    }
    const finished = Object.values(runs).filter((events) => ["closed", "deleted"].includes(events.at(-1)));
    if (finished.length === Number(query.get("runs"))) return runs;
  }
}

async function openDatabase(connection) {
  const schema = { "~standard": { version: 1, vendor: "tests", validate: (value) => ({ value }) } };
  const state = createStateSchema({ rounds: { schema, type: "round", primaryKey: "id" } });
  const db = connectStreamDB({ connection, path: "state", state });
  await db.preload();
  return db.collections.rounds;
}

async function openEditor(connection) {
  const doc = new Y.Doc();
  const awareness = new Awareness(doc);
  await connectYjs({ connection, service: "app", name: "notes", doc, awareness }).whenSynced();
  return { doc, awareness };
}

async function checkEditors(author, viewer, text) {
  author.doc.getText().insert(0, text);
  while (!viewer.doc.getText().toString().startsWith(text)) await sleep(20);
  // Awareness is not durable, so an update may precede the viewer's read.
  while (viewer.awareness.getStates().get(author.doc.clientID)?.text !== text) {
    author.awareness.setLocalState({ text });
    await sleep(100);
  }
}

/** Keep sending ordinary requests to each host, and record how long the successful ones take. */
async function probe(origin, durationsMs) {
  for (;;) {
    const startedAt = performance.now();
    const response = await fetch(`${origin}/`, { method: "HEAD" }).catch(() => null);
    if (response?.ok) durationsMs.push(performance.now() - startedAt);
    await sleep(200);
  }
}

async function main() {
  const { connect } = await import(`${origins[0]}/durable-streams.js`);
  const connection = connect({
    url: origins.map((origin) => `${origin}/v1/stream/`),
    token: async () => (await fetch("/token")).text(),
  });

  const numbers = Array.from({ length: query.get("chats") }, (_, number) => number);
  const readers = await Promise.all(numbers.map((number) => followChat(connection, number)));
  const chats = Promise.all(readers.map((read) => read()));
  const runs = followRuns(connection);
  const rounds = await openDatabase(connection);
  const [author, viewer] = [await openEditor(connection), await openEditor(connection)];
  await checkEditors(author, viewer, "before");
  const durationsMs = [];
  for (const origin of origins) probe(origin, durationsMs);
  await report({ isReady: true });

  const result = { chats: await chats, runs: await runs, durationsMs };
  while (rounds.size !== result.chats[0].length) await sleep(20);
  await checkEditors(author, viewer, "after");
  await report(result);
}

main().catch((error) => report({ error: error.stack }));
