// Usage: node errors.mjs ERRORS_JSON
// Gives each official client each error from a stub server, and prints what the clients did, as JSON.
// The stub fails a request only once, so a client that retries succeeds, and one that gives up reports the error.

import { once } from "node:events";
import http from "node:http";
import { toDurableStreamResponse } from "@durable-streams/aisdk-transport";
import { DurableStream, IdempotentProducer, stream } from "@durable-streams/client";
import { createStateSchema, createStreamDB } from "@durable-streams/state/db";
import { toDurableChatSessionResponse } from "@durable-streams/tanstack-ai-transport";
import { YjsProvider } from "@durable-streams/y-durable-streams";
import * as Y from "yjs";

const contentType = "application/json";
const any = { "~standard": { version: 1, vendor: "tests", validate: (value) => ({ value }) } };
const state = createStateSchema({ rows: { schema: any, type: "row", primaryKey: "id" } });
console.error = () => {}; // The clients log the errors that they report.

/** The error to send and the request to send it to, by the first segment of the path. */
const faults = new Map();
const server = http.createServer((request, response) => {
  request.resume();
  const url = new URL(request.url, "http://stub");
  const fault = faults.get(url.pathname.split("/")[1]);
  if (!fault.isSent && fault.matches(request, url)) {
    fault.isSent = true;
    response.writeHead(fault.error.status, { "content-type": contentType, ...fault.error.headers });
    return response.end(JSON.stringify({ error: { code: fault.error.code, message: "injected" } }));
  }
  if (url.searchParams.has("live")) return; // A live read waits for data.
  const isDocument = url.pathname.includes("/docs/");
  const type = isDocument ? "application/octet-stream" : contentType;
  response.writeHead(200, { "content-type": type, "stream-next-offset": "1", "stream-up-to-date": "true" });
  response.end(isDocument ? "" : "[]");
});
await once(server.listen(0, "127.0.0.1"), "listening");

/** Return a new URL at which the first request that `matches` gets `error`. */
function failOnce(error, matches) {
  const name = `fault-${faults.size}`;
  faults.set(name, { error, matches, isSent: false });
  return `http://127.0.0.1:${server.address().port}/${name}`;
}
const method = (name) => (request) => request.method === name;
const describe = (error) => (error.status ? `error ${error.status}` : error.name);
const outcome = (promise) => promise.then(() => "ok", describe);

async function* answer() {
  yield { type: "text" };
}

async function preload(url) {
  const db = createStreamDB({ streamOptions: { url, contentType }, state });
  await db.preload();
  db.close();
}

/** Send two batches, of which the second gets the error. */
async function produce(error, autoClaim) {
  const url = failOnce(error, (request) => request.headers["producer-seq"] === "1");
  let result = "ok";
  const onError = (failure) => (result = describe(failure));
  const producer = new IdempotentProducer(new DurableStream({ url, contentType }), "p", { autoClaim, onError });
  for (const message of ["1", "2"]) {
    producer.append(message);
    await producer.flush();
  }
  return result;
}

/** Connect a Yjs provider and make an edit. Return whether it emitted an error, and how often it began to connect. */
async function edit(error, matches) {
  const doc = new Y.Doc();
  const provider = new YjsProvider({ doc, baseUrl: failOnce(error, matches), docId: "d", connect: false });
  const result = { hasError: false, connects: 0 };
  provider.on("error", () => (result.hasError = true));
  provider.on("status", (status) => (result.connects += status === "connecting"));
  await provider.connect();
  doc.getText().insert(0, "a");
  await provider.flush();
  return { ...result };
}

async function observeStreamClients(error) {
  const writeUrl = () => failOnce(error, method("POST"));
  return {
    create: await outcome(DurableStream.create({ url: failOnce(error, method("PUT")), contentType })),
    append: await outcome(new DurableStream({ url: writeUrl(), contentType }).append("1")),
    read: await outcome(stream({ url: failOnce(error, method("GET")), live: false })),
    streamDb: await outcome(preload(failOnce(error, method("GET")))),
    aiSdk: await outcome(
      toDurableStreamResponse({ source: answer(), mode: "await", stream: { writeUrl: writeUrl() } }),
    ),
    tanStack: await outcome(
      toDurableChatSessionResponse({
        newMessages: [],
        responseStream: answer(),
        mode: "await",
        stream: { writeUrl: writeUrl() },
      }),
    ),
    ...(error.reachesProducer && { producer: await produce(error, false), autoClaim: await produce(error, true) }),
  };
}

async function observeYjsProvider(error) {
  return {
    open: await edit(error, method("PUT")),
    load: await edit(error, (request, url) => request.method === "GET" && url.searchParams.get("offset") === "-1"),
    ...(error.reachesProducer && { update: await edit(error, method("POST")) }),
  };
}

const errors = JSON.parse(process.argv[2]);
const results = errors.map((error) => (error.api === "yjs" ? observeYjsProvider(error) : observeStreamClients(error)));
process.stdout.write(`${JSON.stringify(await Promise.all(results))}\n`, () => process.exit(0));
