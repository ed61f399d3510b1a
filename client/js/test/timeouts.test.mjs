// Timeouts and expiry times that are too long for the tests against a real node, in virtual time.
import assert from "node:assert/strict";
import { once } from "node:events";
import { afterEach, beforeEach, mock, test } from "node:test";
import { createLiveQueryCollection, createStateSchema } from "@durable-streams/state/db";
import { connect } from "durable-streams-cluster";
import { Cluster, protectAnswer } from "durable-streams-cluster/server";
import { connectStreamDB } from "durable-streams-cluster/stream-db";
import { ShareAuthority } from "../server/chats/sharing.js";

const url = "http://a/v1/stream/";

beforeEach(() => mock.timers.enable({ apis: ["setTimeout", "setInterval", "Date"] }));
afterEach(() => mock.timers.reset());

/** Advance the virtual time, and let promises settle before and after. */
async function advance(durationMs) {
  await new Promise(setImmediate);
  mock.timers.tick(durationMs);
  await new Promise(setImmediate);
}

test("protectAnswer completes an answer whose source hangs after its finish chunk", async (context) => {
  const logError = context.mock.method(console, "error", () => {});
  const appends = [];
  async function fetch(_target, { method, headers, body }) {
    if (method === "POST") appends.push({ chunks: JSON.parse(body), closed: headers.get("stream-closed") });
    return new Response(null, { status: 204, headers: { "stream-next-offset": "0", "stream-metadata-version": "0" } });
  }
  async function* generate() {
    yield { type: "finish" };
    await new Promise(() => {});
  }
  const { source } = await protectAnswer(new Cluster({ url, fetch }), "answer", generate, { leaseSeconds: 60 });
  const writing = source.next();
  await advance(30_000);
  assert.equal((await writing).done, true);
  assert.deepEqual(appends, [{ chunks: [{ type: "finish" }], closed: "true" }]);
  assert.ok(logError.mock.calls.some((call) => /check onFinish/.test(call.arguments[0])));
});

test("a silent answer with the default lease sends a heartbeat every second", async (context) => {
  context.mock.method(performance, "now", () => Date.now());
  let heartbeatCount = 0;
  async function fetch(_target, { method }) {
    if (method === "PATCH") heartbeatCount++;
    return new Response(null, { status: 204 });
  }
  const { source } = await protectAnswer(new Cluster({ url, fetch }), "answer", () => new Promise(() => {}));
  source.next();
  for (let seconds = 1; seconds <= 3; seconds++) {
    await advance(999);
    assert.equal(heartbeatCount, seconds - 1);
    await advance(1);
    assert.equal(heartbeatCount, seconds);
  }
});

test("Cluster waits for the longest logout of the server", async () => {
  let wasAborted;
  async function fetch(_target, { signal }) {
    await advance(11_500);
    wasAborted = signal.aborted;
    return new Response(null, { status: 204 });
  }
  await new Cluster({ url, fetch }).logout("ann");
  assert.equal(wasAborted, false);
});

test("a revoked share ID is looked up once per minute", async () => {
  const store = { open: (tenant, id) => ({ tenant, id }), isShareActive: mock.fn(async () => false) };
  const shares = new ShareAuthority(store, "s".repeat(32), "chats");
  const shareId = await shares.encode({ chat: store.open("ann", "c"), nonce: "n", version: 1 });
  async function visit() {
    await shares.serve(shareId, await shares.verify(shareId), assert.fail);
  }
  for (const [durationMs, lookupCount] of [
    [0, 1],
    [59_999, 1],
    [1, 2],
  ]) {
    await advance(durationMs);
    await assert.rejects(visit, { status: 404 });
    assert.equal(store.isShareActive.mock.callCount(), lookupCount);
  }
});

test("a timeout causes a TypeError in React Native, whose fetch rejects with its own error", async (context) => {
  context.mock.getter(AbortSignal.prototype, "reason", () => undefined);
  context.mock.method(AbortSignal.prototype, "throwIfAborted", () => assert.fail("React Native lacks this method"));
  async function fetch(_target, { signal }) {
    await once(signal, "abort");
    throw new Error("fetch failed: the operation was aborted");
  }
  const rejected = assert.rejects(connect({ url, fetch }).fetch(`${url}silent`), TypeError);
  await advance(20_000);
  await rejected;
});

test("connectStreamDB keeps a write visible for more than a minute", async (context) => {
  /** Send one row, and then stay silent. */
  async function fetch(_target, { body }) {
    const [{ id }] = JSON.parse(body).streams;
    const events = {
      open: { contentType: "application/json" },
      data: [{ type: "row", key: "a", value: { n: 1 }, headers: { operation: "upsert" } }],
      control: { streamNextOffset: "1", upToDate: true },
    };
    const { readable, writable } = new TextEncoderStream();
    const writer = writable.getWriter();
    for (const [event, data] of Object.entries(events)) {
      writer.write(`event: ${event}\ndata:${JSON.stringify(data)}\nid:${id}\n\n`);
    }
    return new Response(readable, { headers: { "content-type": "text/event-stream" } });
  }
  const schema = { "~standard": { version: 1, vendor: "tests", validate: (value) => ({ value }) } };
  const db = connectStreamDB({
    connection: connect({ url, fetch, onRetry() {} }),
    path: "rows",
    state: createStateSchema({ rows: { schema, type: "row", primaryKey: "id" } }),
    actions: ({ db }) => ({
      set: {
        onMutate: (n) => db.collections.rows.update("a", (row) => Object.assign(row, { n })),
        mutationFn: () => db.utils.awaitTxId("late"),
      },
    }),
  });
  const query = createLiveQueryCollection((query) => query.from({ row: db.collections.rows }));
  const subscription = query.subscribeChanges(() => {});
  context.after(async () => {
    subscription.unsubscribe();
    await query.cleanup();
    db.close();
  });
  await advance(1000);
  await db.preload();

  const transaction = db.actions.set(2);
  await advance(240_000);
  assert.deepEqual([transaction.state, query.get("a").n], ["pending", 2]);
  await advance(60_000);
  assert.deepEqual([transaction.state, query.get("a").n], ["completed", 1]);
});
