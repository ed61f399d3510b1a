// Faults of real connections. `Cluster` gets no `fetch` option, because that would bypass the connection pool of Node.js.
import assert from "node:assert/strict";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { once } from "node:events";
import { createServer } from "node:http";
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
