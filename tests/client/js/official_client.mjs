// Usage: node official_client.mjs BASE_URL multiplexed|plain [READ_ROOT]
// Reads through the module with the official client, and checks which kind of live requests reach the server.
import assert from "node:assert/strict";
import { DurableStream } from "@durable-streams/client";
import { connect } from "durable-streams-cluster";
import { eventually } from "./eventually.mjs";

const [base, expectedKind, readRoot = `${base}/v1/stream/`] = process.argv.slice(2);
const liveMethods = new Set();
const connection = connect({
  url: readRoot,
  fetch(url, init) {
    if (url.includes("live=")) liveMethods.add(init.method);
    return fetch(url, init);
  },
});

async function create(path, contentType) {
  return DurableStream.create({ url: `${base}/v1/stream/${path}`, contentType, fetch: connection.fetch });
}

function read(path, live) {
  return new DurableStream({ url: readRoot + path, fetch: connection.fetch }).stream({ live });
}

/** Append each chunk after the previous one has arrived, close the stream, and compare the bytes. */
async function checkBytes(live, contentType, chunks) {
  const stream = await create(`${live}/${contentType}`, contentType);
  const response = await read(`${live}/${contentType}`, live);
  let received = Buffer.of();
  response.subscribeBytes((chunk) => {
    received = Buffer.concat([received, chunk.data]);
  });
  let sent = Buffer.of();
  for (const chunk of chunks) {
    await stream.append(chunk);
    sent = Buffer.concat([sent, Buffer.from(chunk)]);
    await eventually(() => assert.ok(received.length >= sent.length));
  }
  await stream.close();
  await response.closed;
  assert.deepEqual(received, sent);
}

/** A hidden tab pauses its reads. They must resume without a gap, and report the deletion of their stream. */
async function checkPauseAndDeletion(live) {
  const document = Object.assign(new EventTarget(), { hidden: false });
  globalThis.document = document;
  const setHidden = (hidden) => Object.assign(document, { hidden }).dispatchEvent(new Event("visibilitychange"));
  const stream = await create(`${live}/json`, "application/json");
  const response = await read(`${live}/json`, live);
  const failure = response.closed.catch((error) => error);
  const messages = [];
  response.subscribeJson((batch) => void messages.push(...batch.items));
  for (const number of [1, 2, 3, 4]) {
    if (number === 3) setHidden(true);
    await stream.append(JSON.stringify(number));
    if (number === 3) setHidden(false);
    await eventually(() => assert.ok(messages.length >= number));
  }
  assert.deepEqual(messages, [1, 2, 3, 4]);
  await stream.delete();
  assert.equal((await failure).status, 404);
}

async function checkPrefix() {
  const stream = await create("runs/é 1", "application/octet-stream");
  const events = connection.follow("runs/");
  const next = async () => (await events.next()).value;
  assert.deepEqual([(await next()).path, (await next()).type], ["runs/é 1", "listed"]);
  await stream.append(Uint8Array.of(0, 255));
  assert.deepEqual((await next()).data, Uint8Array.of(0, 255));
  await stream.delete();
  assert.deepEqual(await next(), { type: "deleted", path: "runs/é 1" });
  const text = await create("runs/text", "text/plain");
  assert.equal((await next()).type, "created");
  await text.append(Uint8Array.of(13, 0xc3)); // A carriage return, and the first byte of "é".
  assert.equal((await next()).data, "\r");
  await text.append(Uint8Array.of(0xa9));
  assert.equal((await next()).data, "é");
  await events.return();
}

const binary = [Uint8Array.of(0, 255), Uint8Array.of(13, 10), new Uint8Array(300_000).fill(200)];
await Promise.all([
  checkBytes("sse", "text/plain", ["a", "é\n\nb", "c"]),
  checkBytes("long-poll", "text/plain", ["a", "é\r\n", "\r"]),
  checkBytes("sse", "application/octet-stream", binary),
  checkBytes("long-poll", "application/octet-stream", binary),
]);
if (expectedKind === "multiplexed") {
  await checkPauseAndDeletion("sse");
  await checkPauseAndDeletion("long-poll");
  await checkPrefix();
}
assert.deepEqual([...liveMethods], expectedKind === "multiplexed" ? ["POST"] : ["POST", "GET"]);
