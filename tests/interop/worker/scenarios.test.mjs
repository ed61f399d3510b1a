// Tests of the worker and the webhook receiver against a node. Usage: scenarios.test.mjs URL SIGNING_KEY
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import * as server from "durable-streams-cluster/server";
import { eventually } from "./eventually.mjs";

const [url, signingKey] = process.argv.slice(2);
const cluster = new server.Cluster({ url, signingKey });
const FAST = { maxAttempts: 2, delayMs: 10, onWarning() {} };

async function append(path, ...messages) {
  await cluster.request("PUT", path, { headers: { "Content-Type": "application/json" } });
  return cluster.request("POST", path, { body: JSON.stringify(messages) });
}

async function read(path) {
  return (await cluster.request("GET", path)).json();
}

function subscribe(id, options) {
  return server.createSubscription(cluster, id, { pattern: `${id}/*`, ...options });
}

/** Run a worker until the message "stop". Return the other messages with their attempt numbers. */
async function work(id, handler = () => {}, options = {}) {
  const stop = new AbortController();
  const seen = [];
  function handle(item) {
    if (item.json() === "stop") return stop.abort();
    seen.push(`${item.json()} ${item.attempt}`);
    return handler(item, stop);
  }
  await server.runWorker(options.cluster ?? cluster, id, handle, { ...FAST, ...options, signal: stop.signal });
  return seen;
}

test("a create fails with the remedy unless it resumes a suspended subscription", async () => {
  const connect = async (subject) => {
    return new server.Cluster({ url, token: await server.mint(signingKey, { all: "*", subject }) });
  };
  const create = async (subject) => server.createSubscription(await connect(subject), "held", { pattern: "held/*" });
  const readStatus = async () => (await (await cluster.request("GET", "__ds/subscriptions/held")).json()).status;
  await create("owner");
  await cluster.logout("owner");
  await eventually(async () => assert.equal(await readStatus(), "suspended"));
  await assert.rejects(create("other"), {
    code: "SUBSCRIPTION_SUSPENDED",
    message: /"held" is suspended.*subject.*admin/,
  });
  await create("owner");
  assert.equal(await readStatus(), "active");
});

test("a subscription is shared by its creation or later, and a repeated create leaves it shared", async () => {
  await subscribe("born-shared", { shared: true });
  await subscribe("made-shared");
  assert.equal((await read("__ds/subscriptions/made-shared")).shared, false);
  await server.shareSubscription(cluster, "made-shared");
  for (const id of ["born-shared", "made-shared"]) {
    await subscribe(id);
    assert.equal((await read(`__ds/subscriptions/${id}`)).shared, true);
  }
});

test("a create fails if the server ignores the request to share", async () => {
  const older = new server.Cluster({ url, fetch: async () => Response.json({ status: "active" }) });
  const creating = server.createSubscription(older, "old", { pattern: "old/*", shared: true });
  await assert.rejects(creating, { code: "upgrade_incomplete", message: /is not shared/ });
});

test("a stream does not expire during a handler call that outlasts its TTL", async () => {
  await subscribe("expires");
  const headers = { "Content-Type": "application/json", "Stream-TTL": "3" };
  await cluster.request("PUT", "expires/a", { headers, body: '"slow"' });
  let messages;
  await work("expires", async (_, stop) => {
    // This stream expires after the other one would have.
    await cluster.request("PUT", "clock", { headers: { "Stream-TTL": "4" } });
    await eventually(() => assert.rejects(cluster.request("HEAD", "clock"), { status: 404 }));
    messages = await read("expires/a").catch(String);
    stop.abort();
  });
  assert.deepEqual(messages, ["slow"]);
});

test("a message of a deleted stream leaves no dead letter", async () => {
  await subscribe("deletes");
  await append("deletes/a", "personal data");
  const stop = new AbortController();
  async function handle() {
    await cluster.request("DELETE", "deletes/a");
    throw new Error("failed");
  }
  function onWarning(message) {
    if (message.includes("dead-letter")) stop.abort();
  }
  const signal = AbortSignal.any([stop.signal, AbortSignal.timeout(2000)]);
  await server.runWorker(cluster, "deletes", handle, { maxAttempts: 1, onWarning, signal });
  await assert.rejects(read("deletes/a.dead-letters/deletes"), { status: 404 });
});

test("a handler that blocks the event loop until the lease expires is dead-lettered", async () => {
  await subscribe("blocks", { leaseMs: 1000 });
  await append("blocks/a", "block", "stop");
  async function block(item) {
    const isHeld = `(await (await fetch(process.argv[1], JSON.parse(process.argv[2]))).json()).holder`;
    const init = JSON.stringify({ headers: { Authorization: await cluster.headers.Authorization() } });
    const target = cluster.urlOf("__ds/subscriptions/blocks");
    execFileSync(process.execPath, ["--input-type=module", "--eval", `while (${isHeld});`, target, init]);
    await once(item.signal, "abort");
    item.signal.throwIfAborted();
  }
  assert.deepEqual(await work("blocks", block), ["block 1", "block 2", "block 3"]);
  assert.equal((await read("blocks/a.dead-letters/blocks"))[0].error, "WorkerLost");
});

test("the work continues while the wake stream is unavailable", async () => {
  await subscribe("polls");
  await append("polls/a", "one", "stop");
  const proxy = async (target, init) =>
    target.pathname.includes("/wakes/") ? new Response(null, { status: 503 }) : fetch(target, init);
  const options = { cluster: new server.Cluster({ url, signingKey, fetch: proxy }) };
  assert.deepEqual(await work("polls", undefined, options), ["one 1"]);
});

test("a slow handler does not delay a stream that is created later", async () => {
  await subscribe("slow");
  await append("slow/a", "slow");
  const seen = await work("slow", async (item) => {
    const stopped = once(item.signal, "abort");
    await append("slow/b", "stop");
    await stopped;
  });
  assert.deepEqual(seen, ["slow 1"]);
});

test("slots with short messages share every exchange", async () => {
  await subscribe("merged", { shared: true });
  const paths = ["merged/a", "merged/b", "merged/c"];
  for (const path of paths) await append(path, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10);
  const ackCounts = [];
  async function delayExchanges(target, init) {
    if (init.method === "POST") {
      ackCounts.push(JSON.parse(init.body).acks.length);
      await setTimeout(50);
    }
    return fetch(target, init);
  }
  let doneCount = 0;
  async function handle(item, stop) {
    await setTimeout(5 * paths.indexOf(item.path));
    if (++doneCount === 30) stop.abort();
  }
  await work("merged", handle, { cluster: new server.Cluster({ url, signingKey, fetch: delayExchanges }) });
  assert.ok(ackCounts.includes(3), `acknowledgements per exchange: ${ackCounts}`);
});

test("the narrowing of a failed batch survives a handover", async () => {
  await subscribe("narrow");
  await append("narrow/a", 1, 2, 3, 4);
  function fail(_item, stop) {
    stop.abort();
    throw new Error("bad batch");
  }
  const options = { batchSize: 4, drainTimeoutMs: 5000 };
  assert.deepEqual(await work("narrow", fail, options), ["1,2,3,4 1"]);
  assert.deepEqual(await work("narrow", (_item, stop) => stop.abort(), options), ["1,2 1"]);
});

test("a batch that was read ahead is not delivered after the deletion of its stream", async () => {
  await subscribe("ahead");
  for (const number of [1, 2, 3, 4]) await append("ahead/a", number);
  async function handle(item, stop) {
    if (item.path === "ahead/b") return stop.abort();
    await cluster.request("DELETE", "ahead/a");
    await append("ahead/b", "last");
  }
  assert.deepEqual(await work("ahead", handle, { batchSize: 2, concurrency: 1 }), ["1,2 1", "last 1"]);
});

test("one read holds two batches", async () => {
  await subscribe("reads");
  for (let number = 0; number < 300; number++) await append("reads/a", number);
  let readCount = 0;
  function countReads(target, init) {
    if (init.method === "GET" && String(target).includes("reads/a?")) readCount++;
    return fetch(target, init);
  }
  const sizes = [];
  function handle(item, stop) {
    sizes.push(item.json().length);
    if (item.json().includes(299)) stop.abort();
  }
  const counting = new server.Cluster({ url, signingKey, fetch: countReads });
  await work("reads", handle, { batchSize: 50, cluster: counting });
  assert.deepEqual(sizes, [50, 50, 50, 50, 50, 50]);
  assert.equal(readCount, 4); // One more read finds the generation of the stream's first offset.
});

test("an invalid position omits no message silently", async () => {
  await subscribe("position");
  await append("position/a", 1, 2);
  let batch;
  function handle(item, stop) {
    batch = item;
    stop.abort();
  }
  await work("position", handle, { batchSize: 2 });
  for (const position of ["garbage", null, "0000000000000000_0000000000000001"]) {
    assert.throws(() => batch.after(position), /invalid position/);
  }
});

test("an idle worker is woken by a new message", async () => {
  await subscribe("idle");
  async function appendOnLongPoll(target, init) {
    if (target.searchParams.has("live")) await append("idle/a", "one", "stop");
    return fetch(target, init);
  }
  const options = { cluster: new server.Cluster({ url, signingKey, fetch: appendOnLongPoll }) };
  assert.deepEqual(await work("idle", undefined, options), ["one 1"]);
});

test("an outage that outlasts the lease neither repeats a message nor counts against it", async () => {
  await subscribe("outage", { leaseMs: 1000 });
  await append("outage/a", "one", "two", "stop");
  let isDown = false;
  const proxy = async (target, init) => (isDown ? new Response("Bad Gateway", { status: 502 }) : fetch(target, init));
  const lost = Promise.withResolvers();
  async function handle(item) {
    if (item.json() !== "one") return;
    isDown = true;
    await lost.promise;
    isDown = false;
  }
  const options = { cluster: new server.Cluster({ url, signingKey, fetch: proxy }), onWarning: lost.resolve };
  assert.deepEqual(await work("outage", handle, options), ["one 1", "two 1"]);
});

test("a handler's append with an unknown outcome does not count against the message", async () => {
  await subscribe("unknown");
  await append("unknown/a", "one", "stop");
  let appendCount = 0;
  const proxy = async () => new Response(null, { status: appendCount++ === 0 ? 502 : 204 });
  const results = new server.Cluster({ url, fetch: proxy });
  const handle = () => results.request("POST", "results", { body: "1" });
  assert.deepEqual(await work("unknown", handle, { maxAttempts: 1 }), ["one 1", "one 1"]);
});

test("lost responses repeat no message and no dead letter", async () => {
  await subscribe("lossy");
  await append("lossy/a", "one", "poison", "stop");
  const counts = new Map();
  async function loseEveryThirdResponse(target, init) {
    const response = await fetch(target, init);
    counts.set(target.pathname, (counts.get(target.pathname) ?? 0) + (init.method === "POST"));
    if (init.method !== "POST" || counts.get(target.pathname) % 3 !== 1) return response;
    throw new TypeError("fetch failed");
  }
  const options = { cluster: new server.Cluster({ url, signingKey, fetch: loseEveryThirdResponse }) };
  const seen = await work("lossy", (item) => assert.notEqual(item.json(), "poison"), options);
  assert.deepEqual(seen, ["one 1", "poison 1", "poison 2"]);
  assert.equal((await read("lossy/a.dead-letters/lossy")).length, 1);
});

test("trimmed data and a deleted stream are skipped", async () => {
  await subscribe("gone");
  await append("gone/b", "deleted");
  await append("gone/a", "one");
  const trimmed = await append("gone/a", "trimmed");
  await append("gone/a", "two", "stop");
  async function handle(item) {
    if (item.json() !== "one") return;
    const headers = { "Stream-Trim-Before": trimmed.headers.get("stream-next-offset") };
    await cluster.request("PATCH", "gone/a", { headers });
  }
  let isDeleted = false;
  async function deleteAfterClaim(target, init) {
    const response = await fetch(target, init);
    if (target.pathname.endsWith("/exchange") && !isDeleted) {
      isDeleted = true;
      await cluster.request("DELETE", "gone/b");
    }
    return response;
  }
  const warnings = [];
  const onWarning = (message) => warnings.push(message);
  const options = { cluster: new server.Cluster({ url, signingKey, fetch: deleteAfterClaim }), onWarning };
  assert.deepEqual(await work("gone", handle, { ...options, concurrency: 1 }), ["one 1", "two 1"]);
  assert.ok(warnings.includes("unprocessed data was deleted; skipping it"));
});

test("a worker warns once while its wake stream is unavailable, and continues to work", async () => {
  await subscribe("polls");
  await append("polls/a", "one");
  let failures = 0;
  async function failWakeStream(target, init) {
    if (!target.pathname.endsWith("/wakes/polls")) return fetch(target, init);
    failures++;
    if (failures === 2) await append("polls/a", "stop");
    return new Response(null, { status: 503 });
  }
  const warnings = [];
  const onWarning = (message) => warnings.push(message);
  const options = { cluster: new server.Cluster({ url, signingKey, fetch: failWakeStream }), onWarning };
  assert.deepEqual(await work("polls", undefined, options), ["one 1"]);
  assert.deepEqual(warnings, ["wake stream is unavailable; polling for work"]);
});

test("a worker fails if its subscription does not exist", async () => {
  await assert.rejects(work("missing"), { code: "SUBSCRIPTION_NOT_FOUND" });
});

test("a pool serves old and new subscriptions, skips false events, and measures no backlog", async () => {
  const wakeStream = "wakes/pool";
  await subscribe("pool-old", { wakeStream });
  await subscribe("pool-foreign");
  await append("pool-foreign/a", "foreign");
  await append("pool-old/a", "old");
  const stop = new AbortController();
  const seen = [];
  async function handle(item) {
    seen.push(`${item.subscription} ${item.json()}`);
    if (item.json() === "new") return stop.abort();
    await append(wakeStream, null, ...["missing", "..", "", 1].map((id) => ({ subscription_id: id })));
    await subscribe("pool-new", { wakeStream });
    await append("pool-new/a", "new");
  }
  const queries = new Set();
  function recordQuery(target, init) {
    if (init.method === "GET" && target.pathname.includes("/__ds/")) queries.add(target.search);
    return fetch(target, init);
  }
  const recorded = new server.Cluster({ url, signingKey, fetch: recordQuery });
  const warnings = [];
  const onWarning = (message) => warnings.push(message);
  await server.runWorkerPool(recorded, wakeStream, handle, { onWarning, signal: stop.signal });
  assert.deepEqual(seen, ["pool-old old", "pool-new new"]);
  assert.deepEqual(warnings, []);
  assert.equal((await read("__ds/subscriptions/pool-new")).holder, null);
  await append("pool-old/a", "stop");
  await work("pool-old", undefined, { cluster: recorded });
  assert.deepEqual([...queries], ["?brief=true"]);
});

test("a pool follows its wake stream while a shard that is down fails the listing", async () => {
  const wakeStream = "wakes/unlisted";
  await subscribe("unlisted", { wakeStream });
  const stop = new AbortController();
  function failListing(target, init) {
    if (!target.pathname.endsWith("/__ds/subscriptions")) return fetch(target, init);
    return new Response(null, { status: 503, headers: { "Retry-After": "60" } });
  }
  const degraded = new server.Cluster({ url, signingKey, fetch: failListing });
  const warnings = [];
  function onWarning(message) {
    warnings.push(message);
    if (warnings.length === 1) append("unlisted/a", "new");
    else stop.abort();
  }
  await server.runWorkerPool(degraded, wakeStream, () => stop.abort("served"), { onWarning, signal: stop.signal });
  assert.equal(stop.signal.reason, "served");
  assert.deepEqual(warnings, ["cannot list subscriptions; waiting for wake events"]);
});

test("a pool fails if its wake stream is missing or invalid", async () => {
  const run = (wakeStream) => server.runWorkerPool(cluster, wakeStream, () => {});
  await assert.rejects(run("wakes/missing"), { status: 404 });
  await assert.rejects(run("wakes/.."), TypeError);
});

test("a webhook receiver retries and dead-letters a message", async () => {
  const receiver = new server.WebhookReceiver(cluster, "hooks");
  const seen = [];
  function handle(item) {
    seen.push(item.json());
    assert.notEqual(item.json(), "poison");
  }
  const http = createServer(async (incoming, outgoing) => {
    const init = { method: "POST", headers: incoming.headers, body: incoming, duplex: "half" };
    const response = await receiver.handle(new Request("http://localhost/", init), handle, FAST);
    outgoing.writeHead(response.status, { Connection: "close" }).end();
    if (seen.includes("last")) http.close();
  });
  await once(http.listen(0, "127.0.0.1"), "listening");
  const closed = once(http, "close");
  await subscribe("hooks", { webhook: `http://127.0.0.1:${http.address().port}/` });
  await append("hooks/a", "first", "poison", "last");
  await closed;
  assert.deepEqual(seen, ["first", "poison", "poison", "last"]);
  assert.equal((await read("hooks/a.dead-letters/hooks"))[0].data, '["poison"]');
  assert.equal((await read("__ds/subscriptions/hooks")).pending, false);
});

test("a backend without the admin scope reads a tenant's usage", async () => {
  for (const tenant of ["ann b+c@é", "a/b"]) {
    assert.deepEqual(await server.getTenantUsage(cluster, tenant), { streams: 0, storedBytes: 0 });
    const content = { headers: { "Content-Type": "text/plain" }, body: "abc" };
    await cluster.request("PUT", `${server.tenantPrefix(tenant)}a`, content);
    assert.deepEqual(await server.getTenantUsage(cluster, tenant), { streams: 1, storedBytes: 3 });
  }
});
