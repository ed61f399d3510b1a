// Usage: node stream_db.test.mjs STREAM_ROOT SIGNING_KEY
// `connectStreamDB` against a real node.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { createLiveQueryCollection, createStateSchema } from "@durable-streams/state/db";
import { connect } from "durable-streams-cluster";
import { Cluster, mint } from "durable-streams-cluster/server";
import { connectStreamDB } from "durable-streams-cluster/stream-db";
import { eventually } from "./eventually.mjs";

const [root, signingKey] = process.argv.slice(2);
const cluster = new Cluster({ url: root, signingKey });
const schema = { "~standard": { version: 1, vendor: "tests", validate: (value) => ({ value }) } };
const state = createStateSchema({
  rows: { schema, type: "row", primaryKey: "id" },
  tags: { schema, type: "tag", primaryKey: "id" },
});
const JSON_TYPE = { "content-type": "application/json" };

const upsert = (key, value, txid) => ({ type: "row", key, value, headers: { operation: "upsert", txid } });

/** A page with a database and a live query, on a stream of its own. */
class Page {
  path = `dbs/a b/${crypto.randomUUID()}`;
  errors = [];
  requests = [];
  getToken = () => mint(signingKey, { read: this.path, append: this.path, subject: this.path.slice(-36) });
  /** Sends the page's requests. */
  fetch = fetch;
  #network = new AbortController();

  open(t, { url = root, actions } = {}) {
    const send = (input, init) => {
      this.requests.push(init.method ?? "GET");
      const signals = [this.#network.signal, init.signal].filter(Boolean);
      return this.fetch(input, { ...init, signal: AbortSignal.any(signals) });
    };
    const connection = connect({ url, token: () => this.getToken(), fetch: send, onRetry() {} });
    this.connection = connection;
    const onError = (error) => this.errors.push(error);
    this.db = connectStreamDB({ connection, path: this.path, state, actions, onError });
    this.rows = this.db.collections.rows;
    this.query = createLiveQueryCollection((query) => query.from({ row: this.rows }));
    const subscription = this.query.subscribeChanges(() => {});
    t.after(async () => {
      subscription.unsubscribe();
      await this.query.cleanup();
      this.db.close();
    });
    return this.db.preload();
  }

  create(...events) {
    return cluster.request("PUT", this.path, { headers: JSON_TYPE, body: JSON.stringify(events) });
  }

  append(...events) {
    return cluster.request("POST", this.path, { headers: JSON_TYPE, body: JSON.stringify(events) });
  }

  async recreate(...events) {
    await cluster.request("DELETE", this.path);
    await this.create(...events);
  }

  async whileOffline(change) {
    this.#network.abort(new TypeError("offline"));
    await change();
    this.#network = new AbortController();
  }

  /** Wait until the live query has exactly these values of `n`, by key. */
  async expect(expected) {
    const read = () => Object.fromEntries(this.query.toArray.map((row) => [row.id, row.n]).sort());
    await eventually(() => assert.deepEqual(read(), expected));
    assert.deepEqual([this.rows.status, this.query.status, this.errors], ["ready", "ready", []]);
  }

  async expectStopped() {
    await eventually(() => assert.ok(this.errors.length > 0));
    assert.deepEqual([this.rows.status, this.query.status, this.errors], ["error", "error", [this.db.error]]);
    await assert.rejects(this.db.preload(), this.db.error);
  }
}

/** Open a page with the rows `a` and `b`. Its action `set` commits with the function `send`, which returns the ID. */
async function openPage(t) {
  const page = new Page();
  await page.create(upsert("a", { n: 1, old: true }), upsert("b", { n: 1 }));
  const actions = ({ db, stream }) => ({
    set: {
      onMutate({ id, n }) {
        if (db.collections.rows.has(id)) db.collections.rows.update(id, (row) => Object.assign(row, { n }));
        else db.collections.rows.insert({ id, n });
      },
      mutationFn: async ({ send, timeoutMs }) => db.utils.awaitTxId(await send(stream), timeoutMs),
    },
  });
  await page.open(t, { actions });
  return page;
}

describe("connectStreamDB", { concurrency: true }, () => {
  test("has all rows of a stream of many pages after preload", async (t) => {
    const page = new Page();
    await page.create();
    for (let n = 0; n < 30; n++) await page.append(upsert(`${n}`, { text: "x".repeat(60_000) }));
    await page.open(t);
    assert.equal(page.rows.size, 30);
  });

  test("rejects invalid options", () => {
    const options = { connection: connect({ url: root }), path: "a", state };
    assert.throws(() => connectStreamDB({ ...options, connection: {} }), /connection must be/);
    assert.throws(() => connectStreamDB({ ...options, path: `${root}a` }), /path must be/);
    assert.throws(() => connectStreamDB({ ...options, state: undefined }), /state must be/);
  });

  test("follows the successor of an empty stream", async (t) => {
    const page = new Page();
    await page.create();
    await page.open(t);
    await page.expect({});
    await page.whileOffline(() => page.recreate(upsert("a", { n: 1 })));
    await page.expect({ a: 1 });
  });

  test("has no rows while the stream does not exist", async (t) => {
    const page = new Page();
    await page.open(t);
    await page.expect({});
    await page.create(upsert("a", { n: 1 }));
    await page.expect({ a: 1 });
    await cluster.request("DELETE", page.path);
    await page.expect({});
    await page.create(upsert("b", { n: 2 }));
    await page.expect({ b: 2 });
  });

  test("replaces rows and fields in one step after a 410", async (t) => {
    const page = await openPage(t);
    const sizes = [];
    page.rows.subscribeChanges(() => sizes.push(page.rows.size), { includeInitialState: false });
    await page.whileOffline(() => page.recreate(upsert("a", { n: 2 }), upsert("c", { n: 2 })));
    await page.expect({ a: 2, c: 2 });
    assert.equal(page.query.get("a").old, undefined);
    assert.deepEqual(sizes, [2]);
    await page.append(upsert("b", { n: 3 }));
    await page.expect({ a: 2, b: 3, c: 2 });
  });

  test("loads the rows again if the server rejects the page's offset as invalid", async (t) => {
    const page = await openPage(t);
    await page.whileOffline(async () => {
      await page.append(upsert("c", { n: 1 }));
      page.fetch = (input, init) => {
        const request = JSON.parse(init.body);
        const [entry] = request.streams;
        entry.offset = entry.offset?.replace(/_\d+$/, "_0000000000000001"); // No append ends there.
        return fetch(input, { ...init, body: JSON.stringify(request) });
      };
    });
    await page.expect({ a: 1, b: 1, c: 1 });
  });

  test("follows the successor of a closed stream", async (t) => {
    const page = await openPage(t);
    const headers = { ...JSON_TYPE, "stream-closed": "true" };
    await cluster.request("POST", page.path, { headers, body: JSON.stringify(upsert("a", { n: 2 })) });
    await page.expect({ a: 2, b: 1 });
    page.requests = [];
    await eventually(() => assert.ok(page.requests.length >= 2));
    assert.deepEqual(new Set(page.requests), new Set(["GET"]), "the page must poll without loading the stream again");
    await page.recreate(upsert("c", { n: 3 }));
    await page.expect({ c: 3 });
  });

  test("continues after a reset and after malformed messages", async (t) => {
    const page = await openPage(t);
    await page.append(upsert("c", { n: 1 }), { headers: { control: "reset" } }, upsert("b", { n: 2 }));
    await page.expect({ b: 2 });
    await page.append(null, 7, {}, { headers: 1 }, upsert("x", 1), upsert(1, {}));
    const unknownOperation = { ...upsert("x", {}), headers: { operation: "merge" } };
    await page.append(upsert("x", null), upsert("x", []), upsert("", {}), unknownOperation, upsert("d", { n: 3 }));
    await page.expect({ b: 2, d: 3 });
  });

  test("drops a row whose new value is not an object", async (t) => {
    const page = await openPage(t);
    await page.append(upsert("a", null), upsert("b", { n: 2 }));
    await page.expect({ b: 2 });
    await page.append(upsert("a", { n: 3 }));
    await page.expect({ a: 3, b: 2 });
  });

  test("applies inserts, updates and deletions, and keeps its rows at the markers of a snapshot", async (t) => {
    const page = await openPage(t);
    const change = (operation, key, value) => ({ type: "row", key, value, headers: { operation } });
    await page.append({ headers: { control: "snapshot-start" } }, change("insert", "c", { n: 2 }));
    await page.expect({ a: 1, b: 1, c: 2 });
    await page.append({ headers: { control: "snapshot-end" } }, change("update", "a", { n: 3 }), change("delete", "b"));
    await page.expect({ a: 3, c: 2 });
  });

  test("empties every collection at a reset", async (t) => {
    const page = await openPage(t);
    const { tags } = page.db.collections;
    await page.append({ ...upsert("a", { n: 2 }), type: "tag" });
    await eventually(() => assert.ok(tags.has("a")));
    await page.expect({ a: 1, b: 1 });
    await page.append({ headers: { control: "reset" } });
    await page.expect({});
    assert.equal(tags.size, 0);
  });

  test("receives the transaction ID of an event whose type has no collection", async (t) => {
    const page = await openPage(t);
    await page.append({ ...upsert("x", 1, "12"), type: "other" }, upsert("a", { n: 2 }));
    await page.expect({ a: 2, b: 1 });
    assert.equal(await page.db.utils.awaitTxId("12", 0), true);
  });

  test("keeps its rows, ends its read and reports no error after close", async (t) => {
    const page = await openPage(t);
    const waiting = page.db.utils.awaitTxId("never");
    page.db.close();
    assert.equal(await waiting, false);
    await eventually(() => assert.equal(page.connection.state, "idle"));
    assert.deepEqual([page.rows.size, page.rows.status, page.errors], [2, "error", []]);
  });

  test("restores the row after a failed write", async (t) => {
    const page = await openPage(t);
    const transaction = page.db.actions.set({ id: "a", n: 2, send: () => Promise.reject("refused") });
    assert.equal(page.rows.get("a").n, 2);
    await assert.rejects(transaction.isPersisted.promise, { message: "refused" });
    await page.expect({ a: 1, b: 1 });
  });

  test("sends nothing for an action that changes no row, or whose onMutate is asynchronous", async (t) => {
    const page = new Page();
    const mutationFn = t.mock.fn();
    const actions = () => ({ idle: { onMutate() {}, mutationFn }, late: { async onMutate() {}, mutationFn } });
    await page.open(t, { actions });
    await page.db.actions.idle().isPersisted.promise;
    assert.throws(() => page.db.actions.late(), /must be synchronous/);
    assert.equal(mutationFn.mock.callCount(), 0);
  });

  test("stores each append of two pages, at a path that needs percent-encoding", async (t) => {
    const path = `dbs/50%?#/${crypto.randomUUID()}`;
    const pages = [new Page(), new Page()];
    for (const [index, page] of pages.entries()) {
      page.path = path;
      await page.create();
      let stream;
      function actions(context) {
        stream = context.stream;
        return {};
      }
      await page.open(t, { actions });
      for (const key of ["a", "b"]) await stream.append(JSON.stringify(upsert(key + index, { n: 1 })));
    }
    for (const page of pages) await page.expect({ a0: 1, a1: 1, b0: 1, b1: 1 });
  });

  test("stops after a logout", async (t) => {
    const page = await openPage(t);
    const transaction = page.db.actions.set({ id: "a", n: 2, send: () => "late" });
    page.getToken = () => null;
    await cluster.logout(page.path.slice(-36));
    await page.expectStopped();
    assert.equal(page.db.error.status, 401);
    await transaction.isPersisted.promise;
    assert.equal(await page.db.utils.awaitTxId("late"), false);
  });

  test("stops if the stream is forbidden", async (t) => {
    const page = new Page();
    page.getToken = () => mint(signingKey, { read: "other" });
    await assert.rejects(page.open(t), { status: 403 });
    await page.expectStopped();
  });

  test("does not take a wrong root for a missing stream", async (t) => {
    const page = new Page();
    await assert.rejects(page.open(t, { url: new URL("/v1/wrong/", root) }), /stream root/);
    await page.expectStopped();
  });

  test("stops if the stream is not JSON", async (t) => {
    const page = new Page();
    await cluster.request("PUT", page.path, { headers: { "content-type": "text/plain" }, body: "text" });
    await assert.rejects(page.open(t), /application\/json/);
    await page.expectStopped();
  });

  test("stops if StreamDB cannot apply a change", async (t) => {
    const page = await openPage(t);
    const subscription = page.rows.subscribeChanges(() => {
      subscription.unsubscribe();
      throw new Error("a bug in a listener");
    });
    await page.append(upsert("c", { n: 1 }));
    await page.expectStopped();
  });

  test("is not ready after a listener has closed it during the first load", async (t) => {
    const page = new Page();
    await page.create(upsert("a", { n: 1 }));
    const loaded = page.open(t);
    page.rows.subscribeChanges(() => page.db.close(), { includeInitialState: false });
    await assert.rejects(loaded, /was closed/);
    await eventually(() => assert.equal(page.rows.status, "error"));
    assert.deepEqual(page.errors, []);
  });

  test("shows a write until it arrives, and other changes meanwhile", async (t) => {
    const page = await openPage(t);
    const transaction = page.db.actions.set({ id: "c", n: 2, send: () => "7", timeoutMs: Infinity });
    await page.append(upsert("b", { n: 3 }));
    await page.expect({ a: 1, b: 3, c: 2 });
    await page.whileOffline(() => page.recreate(upsert("a", { n: 4 })));
    await page.expect({ a: 4, c: 2 });
    assert.equal(page.query.get("c").$synced, false);
    await page.append(upsert("c", { n: 5 }, "7"));
    await transaction.isPersisted.promise;
    await page.expect({ a: 4, c: 5 });
    assert.equal(page.query.get("c").$synced, true);
  });

  test("rolls back only the write that has failed", async (t) => {
    const page = await openPage(t);
    const failed = page.db.actions.set({ id: "a", n: 2, send: () => Promise.reject(new Error("refused")) });
    const committed = page.db.actions.set({ id: "a", n: 3, send: () => "8" });
    await assert.rejects(failed.isPersisted.promise, /refused/);
    await page.expect({ a: 3, b: 1 });
    await page.append(upsert("a", { n: 3 }, "8"));
    await committed.isPersisted.promise;
  });

  test("shows the stream's row if the ID of a committed write never arrives", async (t) => {
    const page = await openPage(t);
    await page.db.actions.set({ id: "a", n: 2, send: () => "9", timeoutMs: 1 }).isPersisted.promise;
    await page.expect({ a: 1, b: 1 });
    await assert.rejects(page.db.utils.awaitTxId(9), /must be a string/);
  });

  test("appends with the connection's token", async (t) => {
    const page = await openPage(t);
    async function send(stream) {
      await stream.append(JSON.stringify(upsert("a", { n: 2 }, "10")));
      return "10";
    }
    await page.db.actions.set({ id: "a", n: 2, send }).isPersisted.promise;
    await page.expect({ a: 2, b: 1 });
    assert.equal(await page.db.utils.awaitTxId("10"), true);
  });

  test("a repeated append does not overwrite a newer change", async (t) => {
    const page = await openPage(t);
    const set = (n) => {
      const send = (stream) => stream.append(JSON.stringify(upsert("a", { n }, `${n}`))).then(() => `${n}`);
      return page.db.actions.set({ id: "a", n, send }).isPersisted.promise;
    };
    page.fetch = async (input, init) => {
      page.fetch = fetch;
      await fetch(input, init);
      await page.append(upsert("a", { n: 3 }));
      throw new TypeError("the response was lost");
    };
    await set(2);
    await page.append(upsert("b", { n: 2 }));
    await page.expect({ a: 3, b: 2 });

    page.fetch = async () => {
      page.fetch = fetch;
      return new Response("<h1>Log in</h1>");
    };
    await set(4);
    await page.expect({ a: 4, b: 2 });
    await page.recreate();
    await set(5);
    await page.expect({ a: 5 });
  });
});

// This test replaces `console.warn`, so it must not run concurrently with the others.
test("warns once about the retries of an append, and about its rollback", async (t) => {
  const page = await openPage(t);
  const warn = t.mock.method(console, "warn", () => {});
  const statuses = [507, 507, 400];
  page.fetch = async (input, init) => {
    const isAppend = new Headers(init.headers).has("producer-id");
    return isAppend ? new Response("", { status: statuses.shift() }) : fetch(input, init);
  };
  const send = (stream) => stream.append(JSON.stringify(upsert("a", { n: 2 })));
  await assert.rejects(page.db.actions.set({ id: "a", n: 2, send }).isPersisted.promise);
  const warnings = warn.mock.calls.map((call) => call.arguments.join(" "));
  assert.equal(warnings.length, 2);
  assert.match(warnings[0], /retrying.*status 507/);
  assert.match(warnings[1], /rolling back/);
});
