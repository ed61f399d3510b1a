// The listings that the sidebars of a tenant share. tests/client/ai/chats/test_listings.py tests the same rules.
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { EventEmitter, on } from "node:events";
import { test } from "node:test";
import { setImmediate as settle } from "node:timers/promises";
import { ChatBackend } from "../server/chats/backend.js";

const MEMBERS = ["ann", "ben", "cem", "dan", "eva"];
const POLL_TIMEOUT_MS = 15_000;

/** A handler whose clock and watch the test controls. Each listing reads at once, and returns after `hold` ends. */
class Application {
  listingCount = 0;
  errors = [];
  #streams = [];
  #watch = new EventEmitter();
  #gate;
  #nowMs = 0;
  #timers;
  #handler;

  constructor(context, limits) {
    this.#timers = context.mock.timers;
    this.#timers.enable({ apis: ["setTimeout"] });
    context.mock.method(performance, "now", () => this.#nowMs);
    // The real function runs in a thread, for which `settle` does not wait.
    context.mock.method(crypto.subtle, "digest", async (_, data) => createHash("sha256").update(data).digest());
    const cluster = {
      request: assert.fail,
      send: (_method, _path, { query }) => this.#list(query.prefix),
      connect: () => ({ follow: (_prefix, { signal }) => this.#follow(signal) }),
    };
    const authenticate = ({ headers }) => Object.fromEntries(headers);
    this.#handler = new ChatBackend({ cluster, authenticate, generate() {}, limits }, "chats").createHandler({});
    context.after(() => this.#handler.close());
  }

  async #list(prefix) {
    this.listingCount++;
    const streams = this.#streams.filter(({ path }) => path.startsWith(prefix));
    await this.#gate;
    if (this.errors.length > 0) throw this.errors.pop();
    return { body: Buffer.from(JSON.stringify({ streams })) };
  }

  async *#follow(signal) {
    for await (const [event] of on(this.#watch, "event", { signal })) yield event;
  }

  /** Delay the listings until the returned function is called. */
  hold() {
    let release;
    this.#gate = new Promise((resolve) => (release = resolve));
    return release;
  }

  async advance(durationMs) {
    await settle();
    this.#nowMs += durationMs;
    this.#timers.tick(durationMs);
    await settle();
  }

  report(event) {
    this.#watch.emit("event", event);
  }

  request(after = "", { user = "bob", tenant = "acme", signal } = {}) {
    return this.#handler(new Request(`http://app/api/chat?after=${after}`, { headers: { user, tenant }, signal }));
  }

  async readVersion() {
    const response = await this.request();
    return (await response.json()).version;
  }

  /** Store a chat without an event of the watch, and return its path. */
  addChat(id, title = "Hi") {
    const path = `tenants/acme/chats/${id}`;
    this.#streams.push({ path, metadata: { title }, lastAppendAt: "2027-01-01T00:00:00Z" });
    return path;
  }
}

async function readIds(request) {
  const response = await request;
  assert.equal(response.status, 200);
  const { chats } = await response.json();
  return chats.map(({ id }) => id);
}

for (const isReconnection of [false, true]) {
  test(`polls share one listing after a ${isReconnection ? "reconnection" : "change"}`, async (context) => {
    const app = new Application(context);
    const version = await app.readVersion();
    const polls = [];
    for (const user of MEMBERS) {
      polls.push(app.request(version, { user }));
      await settle();
    }
    const path = app.addChat("a");
    app.report(isReconnection ? { type: "listed" } : { path });
    for (const poll of polls) {
      await app.advance(10);
      assert.deepEqual(await readIds(poll), ["a"]);
    }
    assert.equal(app.listingCount, 3);
  });
}

for (const after of ["", "old"]) {
  test(`requests with after=${after} that arrive during a listing share the next one`, async (context) => {
    const app = new Application(context);
    const release = app.hold();
    const first = app.request(after);
    await settle();
    app.addChat("a");
    const later = MEMBERS.map((user) => app.request(after, { user }));
    const stranger = app.request(after, { tenant: "other" });
    await settle();
    assert.equal(app.listingCount, 2);
    release();
    assert.deepEqual(await readIds(first), []);
    assert.deepEqual(await readIds(stranger), []);
    for (const request of later) assert.deepEqual(await readIds(request), ["a"]);
    assert.equal(app.listingCount, 3);
  });
}

test("a change during a listing ends the poll", async (context) => {
  const app = new Application(context);
  const version = await app.readVersion();
  const release = app.hold();
  const poll = app.request(version);
  await settle();
  app.report({ path: app.addChat("a") });
  await settle();
  release();
  assert.deepEqual(await readIds(poll), ["a"]);
});

test("a poll that cannot read reports an outage", async (context) => {
  const app = new Application(context);
  const version = await app.readVersion();
  const release = app.hold();
  const poll = app.request(version);
  await app.advance(POLL_TIMEOUT_MS);
  app.errors.push(new Error("the cluster is unreachable"));
  release();
  assert.equal((await poll).status, 503);
});

/** Let a poll time out, and then add a chat without an event. Return the version of that poll. */
async function missChange(app) {
  const version = await app.readVersion();
  const poll = app.request(version);
  await app.advance(POLL_TIMEOUT_MS);
  assert.equal((await poll).status, 204);
  app.addChat("a");
  return version;
}

test("a kept listing serves successive polls until its maximum age", async (context) => {
  const app = new Application(context);
  const version = await missChange(app);
  await app.advance(500);
  const poll = app.request(version);
  await app.advance(POLL_TIMEOUT_MS);
  assert.equal((await poll).status, 204);
  assert.deepEqual(await readIds(app.request(version)), ["a"]);
});

test("a listing is not kept after the last sidebar has closed", async (context) => {
  const app = new Application(context);
  const version = await missChange(app);
  await app.advance(2000);
  assert.deepEqual(await readIds(app.request(version)), ["a"]);
});

test("a failed listing is not kept", async (context) => {
  const app = new Application(context);
  app.errors.push(new Error("the listing failed"));
  await assert.rejects(app.request("old"), /the listing failed/);
  assert.deepEqual(await readIds(app.request("old")), []);
});

test("a member's limit or disconnect does not fail the listing for the others", async (context) => {
  const app = new Application(context, { maxBytes: 1 });
  app.addChat("a", "x".repeat(2 ** 20));
  const unread = await app.request("", { user: "limited" });
  const release = app.hold();
  const disconnect = new AbortController();
  app.request("old", { user: "disconnected", signal: disconnect.signal });
  const limited = app.request("old", { user: "limited" });
  const other = app.request("old");
  await settle();
  disconnect.abort();
  release();
  assert.equal((await limited).status, 429);
  assert.deepEqual(await readIds(other), ["a"]);
  assert.equal(app.listingCount, 2);
  await unread.body.cancel();
});
