// `connectYjs` against a real node, through a network that the tests break.
import assert from "node:assert/strict";
import { setMaxListeners } from "node:events";
import { readFileSync } from "node:fs";
import { afterEach, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { connect } from "durable-streams-cluster";
import { mint } from "durable-streams-cluster/server";
import { connectYjs } from "durable-streams-cluster/yjs";
import { Awareness } from "y-protocols/awareness";
import * as Y from "yjs";
import { eventually } from "./eventually.mjs";
import { createRandom, describe, editRandomly } from "./yjs_edits.mjs";

const [origin, key, expiredToken, maxAppendMib, firstSeed, seedCount] = process.argv.slice(2);
const copyCases = JSON.parse(readFileSync(new URL("copies.json", import.meta.url), "utf8"));
const MIB = 1024 * 1024;
const OVERSIZED_MIB = Number(maxAppendMib) + 1;
const plainFetch = globalThis.fetch;
const adminToken = await mint(key, { all: "*" });
const pages = [];
setMaxListeners(0); // Each request of a page listens for the failure of its network.

/** A document with its own connection, token and network. */
class Page {
  /** One of `up`, `down`, `dead` (requests hang), `lossy` (responses to writes are lost) and `portal`. */
  network = "up";
  states = [];
  /** The writes to the document that reached the server. */
  writes = [];
  /** Returns a response that replaces the server's, or undefined. */
  intercept = () => undefined;
  /** A response header that the network removes. */
  hiddenHeader = "";
  requestCount = 0;
  tokenCount = 0;
  #minValidToken = 1;
  #responses = new AbortController();

  constructor(name, { doc = new Y.Doc(), network = "up", grant = { all: "*" }, url = origin, ...options } = {}) {
    this.doc = doc;
    this.text = doc.getText("text");
    this.network = network;
    this.grant = grant;
    this.connection = connect({
      url: [url].flat().map((each) => `${each}/v1/stream/`),
      fetch: (href, init) => this.#send(href, init),
      token: async () => this.grant && `${++this.tokenCount}:${await mint(key, this.grant)}`,
      onRetry() {},
    });
    const onStateChange = (state) => this.states.push(state);
    this.session = connectYjs({ connection: this.connection, service: "test", name, doc, onStateChange, ...options });
    pages.push(this);
  }

  breakResponses() {
    this.#responses.abort(new TypeError("the connection was reset"));
    this.#responses = new AbortController();
  }

  goOffline() {
    this.network = "down";
    this.breakResponses();
  }

  expireToken() {
    this.#minValidToken = this.tokenCount + 1;
    this.breakResponses();
  }

  reaches(state) {
    return eventually(() => assert.equal(this.session.state, state));
  }

  async #send(url, init) {
    this.requestCount++;
    init.signal?.throwIfAborted();
    if (this.network === "down") throw new TypeError("the network is down");
    if (this.network === "portal") return new Response("<h1>Log in</h1>");
    if (this.network === "dead" || url.startsWith("http://dead.")) {
      await new Promise((_, reject) => init.signal.addEventListener("abort", () => reject(init.signal.reason)));
    }
    const replacement = this.intercept(url, init);
    if (replacement) return replacement;
    const headers = new Headers(init.headers);
    const [number, token] = headers.get("authorization").slice("Bearer ".length).split(":");
    headers.set("authorization", `Bearer ${number < this.#minValidToken ? expiredToken : token}`);
    const isWrite = /^(PUT|POST)$/.test(init.method) && !url.includes("?");
    if (isWrite) this.writes.push({ method: init.method, bytes: init.body?.length ?? 0 });

    const request = new AbortController();
    for (const signal of [init.signal, this.#responses.signal]) {
      signal?.addEventListener("abort", () => request.abort(signal.reason));
    }
    const response = await plainFetch(url, { ...init, headers, signal: request.signal });
    if (isWrite && this.network === "lossy") throw new TypeError("the response was lost");
    if (!this.hiddenHeader) return response;
    const filtered = new Response(response.body, response);
    filtered.headers.delete(this.hiddenHeader);
    return filtered;
  }
}

async function open(name, options) {
  const page = new Page(name, options);
  await page.session.whenSynced();
  return page;
}

async function administer(method, name) {
  const headers = { authorization: `Bearer ${adminToken}` };
  return (await plainFetch(`${origin}/v1/yjs/test/docs/${name}`, { method, headers })).status;
}

function copy(doc) {
  const result = new Y.Doc();
  Y.applyUpdate(result, Y.encodeStateAsUpdate(doc));
  return result;
}

/** Give the sessions of a test a window. Return a function that fires an event, and says whether it was cancelled. */
function installWindow(context) {
  const window = new EventTarget();
  for (const name of ["addEventListener", "removeEventListener"]) {
    globalThis[name] = window[name].bind(window);
    context.after(() => delete globalThis[name]);
  }
  return (type) => !window.dispatchEvent(new Event(type, { cancelable: true }));
}

/** Return a function that runs the latest timer with a given delay at once. Other timers keep their real time. */
function watchTimers(context) {
  const { mock } = context.mock.method(globalThis, "setTimeout");
  return (delayMs) => {
    const call = mock.calls.findLast((each) => each.arguments[1] === delayMs);
    clearTimeout(call.result);
    call.arguments[0]();
  };
}

function openWithAwareness(name, state) {
  const doc = new Y.Doc();
  const awareness = new Awareness(doc);
  // The periodic renewal and expiry of the states would make up for a missing announcement.
  assert.ok(awareness._checkInterval);
  clearInterval(awareness._checkInterval);
  awareness.setLocalState(state);
  return open(name, { doc, awareness });
}

/** Close all pages, and wait until their reads have ended, which can take 5 seconds. */
async function closePages() {
  const closing = pages.splice(0);
  for (const page of closing) {
    await page.session.close().catch(() => {});
    page.doc.destroy();
  }
  await eventually(() => assert.ok(closing.every((page) => ["idle", "logged-out"].includes(page.connection.state))));
}

afterEach(closePages);

test("reports each state of an edit, and sends the edit once", async () => {
  const page = await open("states");
  page.text.insert(0, "a");
  assert.equal(page.session.state, "saving");
  assert.ok(page.session.hasUnsavedChanges);
  await page.session.whenSynced();
  await page.session.close();
  assert.deepEqual(page.states, ["synced", "saving", "synced", "closed"]);
  assert.deepEqual(
    page.writes.map(({ method }) => method),
    ["PUT", "POST"],
  );
  await assert.rejects(page.session.whenSynced(), /is closed/);
});

test("sends the edits from before the first connection and from an outage", async () => {
  const page = new Page("offline", { network: "down" });
  page.text.insert(0, "a");
  await page.reaches("reconnecting");
  page.network = "up";
  await page.reaches("synced");
  const reader = await open("offline");
  await eventually(() => assert.equal(page.connection.state, "connected"));
  page.goOffline();
  await page.reaches("reconnecting");
  page.text.insert(1, "b");
  page.network = "up";
  await eventually(() => assert.equal(`${reader.text}`, "ab"));
  await page.reaches("synced");
});

test("sends only what the server lacks from a stored copy", async () => {
  const author = await open("copy");
  author.text.insert(0, "a".repeat(100_000));
  for (let index = 0; index < 1000; index++) author.text.delete(index, 1);
  await author.session.whenSynced();
  assert.deepEqual((await open("copy", { doc: copy(author.doc) })).writes, []);

  const doc = copy(author.doc);
  doc.getText("text").delete(0, 1);
  const page = await open("copy", { doc });
  assert.ok(page.writes.length === 1 && page.writes[0].bytes < 30);
  await eventually(() => assert.equal(author.text.length, 98_999));
});

test("uploads and loads a document that exceeds the size of a request, as one change", async () => {
  const reader = await open("large");
  const lengths = [];
  reader.doc.on("update", () => lengths.push(reader.doc.getArray("list").length));
  const doc = new Y.Doc();
  for (let index = 0; index < OVERSIZED_MIB; index++) doc.getArray("list").push([String(index % 10).repeat(MIB)]);
  await open("large", { doc });
  await eventually(() => assert.ok(lengths.length > 0));
  assert.deepEqual(lengths, [OVERSIZED_MIB]);
  assert.deepEqual(describe((await open("large")).doc), describe(doc));
});

// The update has 4.2 MB. A lower limit on the size would reject it before its values are counted.
test("divides an update that has too many values", { skip: Number(maxAppendMib) < 5 }, async () => {
  const page = await open("values");
  page.doc.transact(() => {
    for (let index = 0; index < 21; index++) page.doc.getArray("list").push([new Array(100_000).fill(1)]);
  });
  await page.session.whenSynced();
  assert.equal((await open("values")).doc.getArray("list").length, 21);
});

test("fails if a single value exceeds the size of a request", async () => {
  const page = await open("image");
  page.doc.getArray("list").push([new Uint8Array(OVERSIZED_MIB * MIB)]);
  await assert.rejects(page.session.whenSynced(), { name: "DocumentError", status: 413 });
  assert.ok(page.session.hasUnsavedChanges);
});

test("does not bring a deleted document back", async () => {
  const online = await open("deleted");
  const offline = await open("deleted");
  offline.goOffline();
  offline.text.insert(0, "private");
  await administer("DELETE", "deleted");
  offline.network = "up";
  for (const page of [online, offline]) {
    await page.reaches("failed");
    assert.equal(page.session.error.status, 404);
    assert.match(page.session.error.message, /^cannot (read|save) document \S+: it was deleted, or has never existed$/);
  }
  for (const doc of [offline.doc, copy(offline.doc)]) await assert.rejects(open("deleted", { doc }), { status: 404 });
  await assert.rejects(open("deleted", { create: false }), { status: 404 });
  await assert.rejects(open("deleted", { doc: offline.doc, create: true }), { status: 404 });
  assert.equal(await administer("HEAD", "deleted"), 404);
});

test("fails without a record or an upload if a proxy hides Stream-Id", async () => {
  const page = new Page("hidden-id");
  page.hiddenHeader = "stream-id";
  page.text.insert(0, "draft");
  await assert.rejects(page.session.whenSynced(), /lacks the Stream-Id header/);
  assert.equal(`${(await open("hidden-id")).text}`, "");
  await open("hidden-id", { doc: page.doc });
  assert.equal(`${(await open("hidden-id")).text}`, "draft");
});

for (const [index, { title, isSaved, requests, isLate, isRenamed, isAccepted, stored }] of copyCases.entries()) {
  test(title, async () => {
    const name = `copies/${index}`;
    const original = new Y.Doc();
    original.getText("text").insert(0, "a");
    if (isSaved) await (await open(name, { doc: original })).session.close();
    original.getText("text").insert(1, "b");
    for (const method of requests) await administer(method, name);

    const target = isRenamed ? `${name}-renamed` : name;
    const page = isLate ? await open(target) : new Page(target, { doc: copy(original) });
    if (isLate) Y.applyUpdate(page.doc, Y.encodeStateAsUpdate(original));
    if (isAccepted) await page.session.whenSynced();
    else await assert.rejects(page.session.whenSynced(), { status: 404 });
    assert.equal(`${page.text}`, "ab");
    assert.equal(page.session.hasUnsavedChanges, !isAccepted);
    if (stored === null) assert.equal(await administer("HEAD", target), 404);
    else assert.equal(`${(await open(target)).text}`, stored);
  });
}

test("records the document before the first upload", async () => {
  const page = new Page("crash");
  page.text.insert(0, "private");
  let doc;
  page.intercept = (url, { method }) => {
    if (method === "POST" && url.endsWith("/crash")) doc ??= copy(page.doc);
  };
  await page.session.whenSynced();
  await administer("DELETE", "crash");
  await assert.rejects(open("crash", { doc }), { status: 404 });
});

test("accepts a store that two tabs have written", async () => {
  const tabs = [new Page("tabs"), new Page("tabs")];
  const doc = new Y.Doc();
  for (const tab of tabs) {
    tab.doc.on("update", (update) => Y.applyUpdate(doc, update));
    tab.text.insert(0, "a");
  }
  for (const tab of tabs) await tab.session.whenSynced();
  const page = await open("tabs", { doc });
  assert.equal(`${page.text}`, "aa");
  assert.deepEqual(page.writes, []);
});

test("keeps a copy apart from a new document, whatever the options are", async () => {
  const author = await open("replaced");
  author.text.insert(0, "old");
  await author.session.close();
  const viewer = await open("replaced", { readOnly: true });
  await viewer.session.close();
  await administer("DELETE", "replaced");
  const visitor = await open("replaced");
  visitor.text.insert(0, "new");
  await visitor.session.whenSynced();

  await assert.rejects(open("replaced", { doc: viewer.doc, readOnly: true }), { code: "document_replaced" });
  assert.equal(`${viewer.text}`, "old");
  const late = await open("replaced", { readOnly: true });
  Y.applyUpdate(late.doc, Y.encodeStateAsUpdate(viewer.doc));
  assert.equal(late.session.state, "failed");

  await assert.rejects(open("replaced", { doc: author.doc, create: true }), /another document of this name/);
  assert.equal(`${(await open("replaced")).text}`, "new");
});

test("does not write to a recreated document", async () => {
  const writer = await open("recreated");
  writer.text.insert(0, "old");
  await writer.session.whenSynced();
  const reader = await open("recreated");
  for (const page of [writer, reader]) page.goOffline();
  writer.text.insert(0, "private");
  await administer("DELETE", "recreated");
  await administer("PUT", "recreated");
  for (const page of [writer, reader]) {
    page.network = "up";
    await page.reaches("failed");
  }
  assert.equal(`${(await open("recreated")).text}`, "");
});

test("stops after a forbidden write", async () => {
  await open("forbidden");
  const page = await open("forbidden", { grant: { read: "yjs/test/" } });
  page.text.insert(0, "a");
  await assert.rejects(page.session.whenSynced(), { status: 403, message: /readOnly/ });
  await eventually(() => assert.equal(page.connection.state, "idle"));
  assert.equal(page.states.at(-1), "failed");
});

test("counts an edit after a failure as unsaved", async () => {
  const page = await open("after-failure");
  await administer("DELETE", "after-failure");
  await page.reaches("failed");
  assert.equal(page.session.hasUnsavedChanges, false);
  page.text.insert(0, "a");
  assert.equal(page.session.hasUnsavedChanges, true);
  await assert.rejects(page.session.close(), /unsaved changes/);
});

test("a read-only session follows the document and writes nothing", async () => {
  const author = await open("viewer");
  const viewer = await open("viewer", { grant: { read: "yjs/test/" }, readOnly: true });
  viewer.doc.getMap("map").set("local", 1);
  author.text.insert(0, "a");
  await eventually(() => assert.equal(`${viewer.text}`, "a"));
  assert.deepEqual(viewer.writes, []);
});

test("a read-only session creates no document, and has no unsaved changes", async () => {
  const viewer = new Page("never-created", { readOnly: true });
  viewer.text.insert(0, "a");
  assert.equal(viewer.session.hasUnsavedChanges, false);
  await assert.rejects(viewer.session.whenSynced(), { status: 404 });
});

test("applies remote updates with the session as their origin, and does not send them back", async () => {
  const author = await open("echo");
  const reader = await open("echo", { create: false });
  const origins = [];
  reader.doc.on("update", (_update, source) => origins.push(source));
  author.text.insert(0, "a");
  await eventually(() => assert.equal(`${reader.text}`, "a"));
  await reader.session.whenSynced();
  assert.equal(origins[0], reader.session);
  assert.deepEqual(reader.writes, []);
});

test("stores the updates of an editor binding and of another provider", async () => {
  const page = await open("origins");
  page.doc.transact(() => page.text.insert(0, "a"), "editor");
  const stored = copy(page.doc);
  stored.getText("text").insert(1, "b");
  Y.applyUpdate(page.doc, Y.encodeStateAsUpdate(stored), "indexeddb");
  await page.session.whenSynced();
  assert.equal(`${(await open("origins")).text}`, "ab");
});

for (const status of [429, 500, 503]) {
  test(`repeats a write after status ${status}`, async () => {
    const name = `status/${status}`;
    const page = await open(name);
    page.intercept = (url) => (url.endsWith(name) ? new Response(null, { status }) : undefined);
    page.text.insert(0, "a");
    await page.reaches("reconnecting");
    page.intercept = () => undefined;
    await page.reaches("synced");
    assert.equal(`${(await open(name)).text}`, "a");
  });
}

test("asks before the page is left only while changes are unsaved", async (context) => {
  const fire = installWindow(context);
  const page = new Page("unload");
  assert.equal(fire("beforeunload"), false);
  for (const moment of ["before the load", "after the load"]) {
    page.text.insert(0, "a");
    assert.equal(fire("beforeunload"), true, moment);
    await page.session.whenSynced();
    assert.equal(fire("beforeunload"), false, moment);
  }
  await administer("DELETE", "unload");
  page.text.insert(0, "a");
  await page.reaches("failed");
  assert.equal(fire("beforeunload"), true);
  await assert.rejects(page.session.close(), /unsaved changes/);
  assert.equal(fire("beforeunload"), false);
});

test("withdraws the awareness state while the page is in the history cache", async (context) => {
  const fire = installWindow(context);
  const { session } = await openWithAwareness("hidden", { name: "Ann" });
  fire("pagehide");
  assert.equal(session.awareness.getLocalState(), null);
  fire("pageshow");
  assert.deepEqual(session.awareness.getLocalState(), { name: "Ann" });
});

test("continues after a rejected awareness update", async (context) => {
  const logged = context.mock.method(console, "error", () => {});
  const page = await openWithAwareness("optional", { name: "Ann" });
  page.intercept = (url, { method }) => {
    return method === "POST" && url.includes("awareness=") ? new Response(null, { status: 403 }) : undefined;
  };
  page.session.awareness.setLocalState({ name: "Bob" });
  await eventually(() => assert.ok(logged.mock.calls.some((call) => call.arguments[0].status === 403)));
  page.text.insert(0, "a");
  await page.session.whenSynced();
});

test("renews an expired token, and fails after a logout", async () => {
  const page = await open("tokens");
  page.expireToken();
  page.text.insert(0, "a");
  await page.session.whenSynced();
  assert.equal(page.tokenCount, 2);
  page.grant = null;
  page.expireToken();
  await page.reaches("failed");
  assert.equal(page.session.error.code, "logged_out");
});

test("does not take the response of a captive portal for an acknowledgement", async () => {
  const page = await open("portal");
  page.network = "portal";
  page.text.insert(0, "a");
  await page.reaches("reconnecting");
  assert.ok(page.session.hasUnsavedChanges);
  page.network = "up";
  await page.session.whenSynced();
  assert.equal(`${(await open("portal")).text}`, "a");
});

test("repeats a write that hangs, on the next server", async (context) => {
  const expireTimer = watchTimers(context);
  const page = new Page("hang", { url: ["http://dead.invalid", origin] });
  await eventually(() => assert.ok(page.requestCount > 0));
  expireTimer(10_000);
  page.text.insert(0, "a");
  await page.session.whenSynced();
  assert.equal(page.states[0], "reconnecting");
});

test("repeats a write that hangs once the live read has recovered", async () => {
  const page = await open("recovery");
  await eventually(() => assert.equal(page.connection.state, "connected"));
  page.network = "dead";
  const { requestCount } = page;
  // The timeout for this size exceeds the timeout of `eventually`.
  page.text.insert(0, "a".repeat(3 * MIB));
  await eventually(() => assert.ok(page.requestCount > requestCount));
  page.network = "up";
  page.breakResponses();
  await page.reaches("synced");
});

test("shows who is present on arrival, after an outage and after a departure", async () => {
  const sees = (page, other) => page.session.awareness.getStates().has(other.doc.clientID);
  const ann = await openWithAwareness("awareness", { name: "Ann" });
  const bob = await openWithAwareness("awareness", { name: "Bob" });
  await eventually(() => assert.ok(sees(ann, bob) && sees(bob, ann)));

  ann.goOffline();
  await ann.reaches("reconnecting");
  bob.session.awareness.states.delete(ann.doc.clientID); // As after 30 seconds of silence.
  ann.network = "up";
  await eventually(() => assert.ok(sees(bob, ann)));

  await ann.session.close();
  await eventually(() => assert.ok(!sees(bob, ann)));
  assert.deepEqual(ann.session.awareness.getLocalState(), { name: "Ann" });
});

test("an observer's exception loses no update", async (context) => {
  const logged = context.mock.method(console, "error", () => {});
  const author = await open("observer");
  const reader = await open("observer");
  reader.text.observe(() => assert.fail("a bug in the application"));
  for (const letter of "abc") author.text.insert(author.text.length, letter);
  await eventually(() => assert.equal(`${reader.text}`, "abc"));
  assert.equal(logged.mock.callCount(), 3);
});

test("close stores the last edit, or rejects", async (context) => {
  const page = await open("close");
  page.text.insert(0, "a");
  await page.session.close();
  const offline = await open("close");
  assert.equal(`${offline.text}`, "a");
  offline.goOffline();
  offline.text.insert(0, "b");
  const expireTimer = watchTimers(context);
  const closing = offline.session.close();
  expireTimer(5000);
  await assert.rejects(closing, /unsaved changes/);
  assert.equal(offline.session.state, "closed");
});

test("leaves other requests alone, and restores the global fetch", async () => {
  await eventually(() => assert.equal(globalThis.fetch, plainFetch));
  const author = await open("global");
  const reader = await open("global");
  assert.equal((await fetch(`${origin}/v1/yjs/test/docs/global`)).status, 401);

  globalThis.fetch = plainFetch; // An application replaces the function, and does not call the previous one.
  for (const expected of ["a", "aa", "aaa"]) {
    author.text.insert(0, "a");
    await eventually(() => assert.equal(`${reader.text}`, expected));
  }
  await closePages();
  await eventually(() => assert.equal(globalThis.fetch, plainFetch));
});

test("rejects invalid options", () => {
  const options = { connection: connect({ url: `${origin}/v1/stream/` }), service: "a", name: "b", doc: new Y.Doc() };
  assert.throws(() => connectYjs({ ...options, service: ".." }), /service must/);
  assert.throws(() => connectYjs({ ...options, name: "b?c" }), /name must/);
  assert.throws(() => connectYjs({ ...options, doc: {} }), /doc must/);
  assert.throws(() => connectYjs({ ...options, connection: undefined }), /connection must/);
  assert.throws(() => connectYjs({ ...options, connection: connect({ url: `${origin}/a/` }) }), /must end with/);
});

for (let seed = Number(firstSeed); seed < Number(firstSeed) + Number(seedCount); seed++) {
  test(`editors converge after generated edits, outages, token expiry and reloads (seed ${seed})`, async () => {
    const random = createRandom(seed);
    const name = `generated/${seed}`;
    await administer("PUT", name);
    const editors = [new Page(name), new Page(name), new Page(name, { network: "down" })];
    const watcher = await open(name);
    let editCount = 0;

    for (let step = 0; step < 200; step++) {
      const index = random(editors.length);
      const page = editors[index];
      const action = random(30);
      if (action < 18) {
        editRandomly(page.doc, random);
        page.doc.getArray("edits").push([editCount++]);
      } else if (action < 20) {
        page.goOffline();
      } else if (action < 21) {
        page.network = "lossy";
      } else if (action < 22) {
        page.expireToken();
      } else if (action < 23) {
        // The page is reloaded from a stored copy. Its unsent updates never leave the old session.
        page.goOffline();
        page.session.close().catch(() => {});
        editors[index] = new Page(name, { doc: copy(page.doc) });
      } else if (action < 26) {
        page.network = "up";
      } else {
        // Whatever a session reports as synced is on the server.
        const edits = page.session.state === "synced" ? page.doc.getArray("edits").toArray() : [];
        await eventually(() =>
          assert.ok(edits.every((edit) => watcher.doc.getArray("edits").toArray().includes(edit))),
        );
      }
      await sleep(random(5)); // Vary the interleaving with the requests.
    }

    for (const page of editors) page.network = "up";
    const isComplete = ({ doc, session }) => session.state === "synced" && doc.getArray("edits").length === editCount;
    const hasConverged = ({ doc }) => Y.equalSnapshots(Y.snapshot(doc), Y.snapshot(watcher.doc));
    await eventually(() => assert.ok(editors.every((page) => isComplete(page) && hasConverged(page))));
    const newcomer = await open(name);
    for (const page of editors) assert.deepEqual(describe(page.doc), describe(newcomer.doc));
  });
}

test("a backlog of updates takes few transactions, and stays out of the undo history", async (context) => {
  const author = new Y.Doc();
  const updates = [];
  author.on("update", (update) => updates.push(update.length, ...update));
  const reader = await open("backlog");
  const undo = new Y.UndoManager(reader.text);
  reader.text.insert(0, "local");
  await reader.session.whenSynced();
  for (let index = 0; index < 500; index++) author.getText("text").insert(index, "x");

  const { mock } = context.mock.method(Y.Doc.prototype, "emit");
  const headers = { authorization: `Bearer ${adminToken}`, "content-type": "application/octet-stream" };
  await plainFetch(`${origin}/v1/yjs/test/docs/backlog`, { method: "POST", headers, body: Uint8Array.from(updates) });
  await eventually(() => assert.equal(reader.text.length, 505));
  const late = await open("backlog");
  assert.equal(late.text.toString(), reader.text.toString());
  assert.ok(mock.calls.filter((call) => call.arguments[0] === "afterTransaction").length < 50);
  undo.undo();
  assert.equal(reader.text.toString(), "x".repeat(500));
});
