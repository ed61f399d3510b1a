// The queue of unacknowledged Yjs updates, against a scripted server.
import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate as settle } from "node:timers/promises";
import * as Y from "yjs";
import { DocumentError } from "../yjs/errors.js";
import { Outbox } from "../yjs/outbox.js";
import { frameUpdates } from "../yjs/updates.js";

/** Return an outbox that has sent these updates, its requests, and the events that it has reported. */
async function createOutbox(...updates) {
  const requests = [];
  const events = [];
  const outbox = new Outbox({
    append: (body) => new Promise((resolve, reject) => requests.push({ body: [...body], resolve, reject })),
    onEmpty: () => events.push("empty"),
    onError: (error) => events.push(error),
  });
  for (const update of updates) outbox.push(Uint8Array.from(update));
  await settle();
  return { outbox, requests, events };
}

async function acknowledgeAll(requests) {
  for (const request of requests) {
    request.resolve();
    await settle();
  }
}

test("keeps an update until it is acknowledged, and then sends those that were added meanwhile", async () => {
  const { outbox, requests, events } = await createOutbox([7], [8]);
  outbox.push(Uint8Array.of(9));
  await settle();
  assert.equal(requests.length, 1);
  requests[0].resolve();
  await settle();
  assert.deepEqual([outbox.isEmpty, events], [false, []]);
  await acknowledgeAll(requests);
  assert.deepEqual([outbox.isEmpty, events], [true, ["empty"]]);
  assert.deepEqual(requests[0].body, [1, 7, 1, 8]);
  assert.deepEqual(requests[1].body, [1, 9]);
});

test("sends a large backlog in several requests, in order", async () => {
  const { requests } = await createOutbox(Array(200_000).fill(7), Array(200_000).fill(8), [9]);
  await acknowledgeAll(requests);
  const lengths = requests.map(({ body }) => body.length);
  assert.deepEqual(lengths, [200_003, 200_005]);
});

test("divides a batch that is too large for the server", async () => {
  const { requests, events } = await createOutbox([7], [8], [9]);
  requests.pop().reject(new DocumentError("save", { status: 413 }));
  await settle();
  await acknowledgeAll(requests);
  const stored = requests.flatMap(({ body }) => body);
  assert.deepEqual(stored, [1, 7, 1, 8, 1, 9]);
  assert.deepEqual([requests.length, events], [2, ["empty"]]);
});

/** Send one update with values of 1 MiB each. Return the sizes of the requests, in whole MiB. */
async function sendLargeUpdate(valueCount, firstError) {
  const doc = new Y.Doc();
  doc.getArray("list").push(Array.from({ length: valueCount }, () => new Uint8Array(2 ** 20)));
  const sizes = [];
  async function append(body) {
    sizes.push(Math.floor(body.length / 2 ** 20));
    if (firstError && sizes.length === 1) throw firstError;
  }
  await new Promise((onEmpty, onError) => new Outbox({ append, onEmpty, onError }).push(Y.encodeStateAsUpdate(doc)));
  return sizes;
}

test("divides an update above 8 MiB without an attempt to send it", async () => {
  assert.deepEqual(await sendLargeUpdate(9), [3, 3, 2, 1]);
});

test("divides a rejected update that is large enough to have too many values", async () => {
  assert.deepEqual(await sendLargeUpdate(2, new DocumentError("save", { status: 400 })), [2, 1, 1]);
});

for (const problem of [{ status: 413, code: "quota_exceeded" }, { status: 400 }, { status: 403 }]) {
  test(`keeps its updates and sends nothing more after ${JSON.stringify(problem)}`, async () => {
    const { outbox, requests, events } = await createOutbox([7], [8]);
    const error = new DocumentError("save", problem);
    requests[0].reject(error);
    await settle();
    assert.equal(outbox.isEmpty, false);
    outbox.push(Uint8Array.of(9));
    await settle();
    assert.deepEqual([requests.length, events], [1, [error]]);
  });
}

test("prefixes an update with its length as a variable-length integer", () => {
  const prefixOf = (length) => [...frameUpdates([new Uint8Array(length)]).slice(0, -length)];
  assert.deepEqual([127, 128, 16_384].map(prefixOf), [[127], [128, 1], [128, 128, 1]]);
});
