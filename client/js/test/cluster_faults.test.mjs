// Faults of real connections. The `fetch` option of `Cluster` bypasses the connection pool of Node.js.
import assert from "node:assert/strict";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { once } from "node:events";
import { createServer } from "node:http";
import { createServer as createTcpServer } from "node:net";
import { test } from "node:test";
import { Cluster } from "durable-streams-cluster/server";
import { hasNodeHttp, MAX_HANDSHAKES } from "../server/connection-pool.js";

const options = { skip: !hasNodeHttp && "this runtime uses fetch" };
/** This many faults would block the pool if each one used up a handshake. */
const FAULT_COUNT = MAX_HANDSHAKES + 1;
const NO_RETRY = { timeoutMs: 0 };

/** A node that responds with its name. A test can replace `serve`. */
class Node {
  port = 0;
  requestCount = 0;

  constructor(t, name) {
    this.serve = (response) => response.end(name);
    this.server = createServer((_, response) => {
      this.requestCount++;
      this.serve(response);
    });
    t.after(() => this.stop());
  }

  get url() {
    return `http://127.0.0.1:${this.port}/v1/stream/`;
  }

  async start() {
    await once(this.server.listen(this.port, "127.0.0.1"), "listening");
    this.port = this.server.address().port;
    return this;
  }

  async stop() {
    this.server.close().closeAllConnections();
    await once(this.server, "close");
  }
}

async function read(cluster, requestOptions) {
  const response = await cluster.request("GET", "s", requestOptions);
  return response.text();
}

/** Send a part of a response, and reset the connection once the client has received the headers. */
function resetResponse(response) {
  const channel = "http.client.response.finish";
  function reset() {
    unsubscribe(channel, reset);
    response.socket.resetAndDestroy();
  }
  subscribe(channel, reset);
  response.write("a part");
}

test("uses a node again after it has refused connections", options, async (t) => {
  const node = await new Node(t, "a").start();
  const cluster = new Cluster({ url: node.url });
  await node.stop();
  for (let count = 0; count < FAULT_COUNT; count++) {
    await assert.rejects(read(cluster, NO_RETRY), { code: "unreachable", message: /ECONNREFUSED/ });
  }
  await node.start();
  assert.equal(await read(cluster, NO_RETRY), "a");
});

test("fails over from a stopped node, and returns to it after its restart", options, async (t) => {
  const first = await new Node(t, "a").start();
  const second = await new Node(t, "b").start();
  const cluster = new Cluster({ url: [first.url, second.url] });
  assert.equal(await read(cluster), "a");
  await first.stop();
  const reads = Array.from({ length: 2 * FAULT_COUNT }, () => read(cluster));
  assert.deepEqual(new Set(await Promise.all(reads)), new Set(["b"]));
  await first.start();
  await second.stop();
  assert.equal(await read(cluster), "a");
});

test("fails over after a reset in the middle of a response", options, async (t) => {
  const first = await new Node(t, "a").start();
  const second = await new Node(t, "b").start();
  first.serve = resetResponse;
  assert.equal(await read(new Cluster({ url: [first.url, second.url] })), "b");
  assert.equal(first.requestCount, 1);
});

test("repeats a request on the same node after each reset", options, async (t) => {
  const node = await new Node(t, "a").start();
  node.serve = (response) => (node.requestCount <= FAULT_COUNT ? resetResponse(response) : response.end("complete"));
  assert.equal(await read(new Cluster({ url: node.url })), "complete");
});

test("fails over from a node that never responds", options, async (t) => {
  const first = await new Node(t, "a").start();
  const second = await new Node(t, "b").start();
  const cluster = new Cluster({ url: [first.url, second.url] });
  first.serve = () => {};
  const silence = { code: "unreachable", message: /no response within 50 ms/ };
  await assert.rejects(read(cluster, { ...NO_RETRY, attemptTimeoutMs: 50 }), silence);
  assert.equal(await read(cluster, NO_RETRY), "b");
});

test("closes the connection of an aborted request", { ...options, timeout: 30_000 }, async (t) => {
  const node = await new Node(t, "a").start();
  const received = new Promise((resolve) => (node.serve = resolve));
  const controller = new AbortController();
  const reading = read(new Cluster({ url: node.url }), { signal: controller.signal });
  const closed = once(await received, "close");
  controller.abort();
  await assert.rejects(reading, { name: "AbortError" });
  await closed;
});

const PRODUCER = { "Producer-Id": "p", "Producer-Epoch": "0", "Producer-Seq": "0" };
const UNKNOWN_OUTCOME = { name: "ClusterError", code: "outcome_unknown", isTemporary: false };

function append(cluster, requestOptions) {
  return cluster.request("POST", "s", { body: "1", ...requestOptions });
}

function respondWith(status, code) {
  return (response) => response.writeHead(status).end(code && JSON.stringify({ error: { code } }));
}

/** The faults after which an append may have been stored. */
const AMBIGUOUS_FAULTS = {
  "a lost response": (response) => response.socket.destroy(),
  "a truncated response": (response) => response.write("a part", () => response.socket.destroy()),
  "a proxy's 502": respondWith(502),
  "a proxy's 503": respondWith(503),
  "a proxy's 504": respondWith(504),
};
const REJECTIONS = { body_timeout: 408, overloaded: 429, unavailable: 503, storage_full: 507 };

for (const [sender, clusterOptions] of Object.entries({ "by default": {}, "with fetch": { fetch } })) {
  async function startPair(t) {
    const first = await new Node(t, "a").start();
    const second = await new Node(t, "b").start();
    return { first, second, cluster: new Cluster({ url: [first.url, second.url], ...clusterOptions }) };
  }

  for (const [name, fault] of Object.entries(AMBIGUOUS_FAULTS)) {
    test(`does not repeat a plain append after ${name}, but fails over, ${sender}`, async (t) => {
      const { first, second, cluster } = await startPair(t);
      first.serve = fault;
      await assert.rejects(append(cluster), UNKNOWN_OUTCOME);
      assert.deepEqual([first.requestCount, second.requestCount], [1, 0]);
      assert.equal(await (await append(cluster)).text(), "b");
    });

    test(`does not repeat a change of a lifetime after ${name}, ${sender}`, async (t) => {
      const { first, second, cluster } = await startPair(t);
      first.serve = fault;
      await assert.rejects(cluster.request("PATCH", "s", { headers: { "Stream-TTL": "60" } }), UNKNOWN_OUTCOME);
      assert.deepEqual([first.requestCount, second.requestCount], [1, 0]);
    });

    test(`repeats a producer's append after ${name}, ${sender}`, async (t) => {
      const { first, cluster } = await startPair(t);
      first.serve = fault;
      assert.equal(await (await append(cluster, { headers: PRODUCER })).text(), "b");
    });
  }

  for (const [code, status] of Object.entries(REJECTIONS)) {
    test(`repeats a plain append after the error ${code}, ${sender}`, async (t) => {
      const node = await new Node(t, "a").start();
      node.serve = (response) => (node.requestCount === 1 ? respondWith(status, code)(response) : response.end("a"));
      assert.equal(await (await append(new Cluster({ url: node.url, ...clusterOptions }))).text(), "a");
    });
  }

  test(`repeats a plain append after a refused connection, ${sender}`, async (t) => {
    const { first, cluster } = await startPair(t);
    await first.stop();
    assert.equal(await (await append(cluster)).text(), "b");
  });

  test(`does not repeat a plain append whose reused connection breaks, ${sender}`, async (t) => {
    const { first, second, cluster } = await startPair(t);
    await append(cluster);
    first.serve = AMBIGUOUS_FAULTS["a lost response"];
    await assert.rejects(append(cluster), UNKNOWN_OUTCOME);
    assert.equal(second.requestCount, 0);
  });
}

test("reports a timeout of the TLS handshake as safe to repeat", options, async (t) => {
  const silent = createTcpServer((socket) => socket.resume().on("error", () => {}));
  await once(silent.listen(0, "127.0.0.1"), "listening");
  t.after(() => silent.close());
  const node = await new Node(t, "b").start();
  const cluster = new Cluster({ url: [`https://127.0.0.1:${silent.address().port}`, node.url] });
  const unsent = { code: "unreachable", isTemporary: true };
  await assert.rejects(append(cluster, { ...NO_RETRY, attemptTimeoutMs: 50 }), unsent);
  assert.equal(await (await append(cluster)).text(), "b");
});

test("does not repeat a plain append whose response times out", async () => {
  const hang = (_, { signal }) => once(signal, "abort").then(() => signal.throwIfAborted());
  const cluster = new Cluster({ url: "http://a", fetch: hang });
  await assert.rejects(append(cluster, { attemptTimeoutMs: 1 }), UNKNOWN_OUTCOME);
});

test("does not repeat a write that needs an upgrade of the cluster", async (t) => {
  const node = await new Node(t, "a").start();
  node.serve = respondWith(503, "upgrade_incomplete");
  await assert.rejects(append(new Cluster({ url: node.url })), { code: "upgrade_incomplete" });
  assert.equal(node.requestCount, 1);
});
