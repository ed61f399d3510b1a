// Tests of the failover of `Cluster`, against scripted nodes.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:net";
import { test } from "node:test";
import { Cluster } from "durable-streams-cluster/server";

/** Return a cluster whose first node responds with `status`, and the URLs of its requests. */
function createCluster(status) {
  const urls = [];
  async function fetch(url) {
    urls.push(url.href);
    return new Response(null, { status: url.host === "a" ? status : 204 });
  }
  return { cluster: new Cluster({ url: ["http://a", "http://b/proxy/v1/stream"], fetch }), urls };
}

test("moves to the next URL when a node is unavailable, and stays there", async () => {
  const { cluster, urls } = createCluster(503);
  await cluster.request("GET", "s", { query: { offset: "-1" } });
  await cluster.request("GET", new URL("http://a/v1/admin/usage"));
  await cluster.request("GET", new URL("http://other/v1/stream/s"));
  assert.deepEqual(urls, [
    "http://a/v1/stream/s?offset=-1",
    "http://b/proxy/v1/stream/s?offset=-1",
    "http://b/proxy/v1/admin/usage",
    "http://other/v1/stream/s",
  ]);
});

test("stays on a node that rejects a request", async () => {
  const { cluster } = createCluster(429);
  await assert.rejects(cluster.request("GET", "s", { timeoutMs: 0 }), { status: 429 });
  assert.equal(cluster.urlOf("s"), "http://a/v1/stream/s");
});

/** Return a cluster whose node passes each request to `respond`, and the connections that the node has accepted. */
async function listen(context, respond) {
  const sockets = [];
  const server = createServer((socket) => {
    sockets.push(socket);
    socket.on("data", () => respond(socket));
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => {
    server.close();
    for (const socket of sockets) socket.destroy();
  });
  return { cluster: new Cluster({ url: `http://127.0.0.1:${server.address().port}` }), sockets };
}

test("reuses the connection after a HEAD request", async (context) => {
  const { cluster, sockets } = await listen(context, (socket) => socket.write("HTTP/1.1 200 OK\r\n\r\n"));
  for (let count = 0; count < 3; count++) await cluster.request("HEAD", "s");
  assert.equal(sockets.length, 1);
});

test("opens more connections while the open ones wait for their responses", async (context) => {
  const waiting = [];
  const { cluster } = await listen(context, (socket) => {
    if (waiting.push(socket) < 10) return;
    for (const each of waiting) each.write("HTTP/1.1 204 No Content\r\n\r\n");
  });
  await Promise.all(Array.from({ length: 10 }, () => cluster.request("GET", "s", { timeoutMs: 0 })));
});

for (const [fault, method] of Object.entries({ truncated: "end", stalled: "write" })) {
  test(`fails a request whose response is ${fault}`, async (context) => {
    const { cluster } = await listen(context, (socket) =>
      socket[method]("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n[]"),
    );
    await assert.rejects(cluster.request("GET", "s", { timeoutMs: 0, attemptTimeoutMs: 100 }), { code: "unreachable" });
  });
}

test("rejects an empty list and an invalid URL", () => {
  assert.throws(() => new Cluster({ url: [] }), /at least one/);
  assert.throws(() => new Cluster({ url: ["http://a", "b:4437"] }), /invalid url "b:4437"/);
});
