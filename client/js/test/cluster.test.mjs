// Tests of the failover of `Cluster`, against scripted nodes.
import assert from "node:assert/strict";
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

test("rejects an empty list and an invalid URL", () => {
  assert.throws(() => new Cluster({ url: [] }), /at least one/);
  assert.throws(() => new Cluster({ url: ["http://a", "b:4437"] }), /invalid url "b:4437"/);
});
