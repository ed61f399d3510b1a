// Tests of the `User-Agent` header, which backends send and pages do not.
import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { test } from "node:test";
import { connect } from "durable-streams-cluster";
import { Cluster, proxyFetch } from "durable-streams-cluster/server";

const PRODUCT = "durable-streams-cluster";

/** Return the URL of a server, and the `User-Agent` of each request that it receives. */
async function listen(context) {
  const agents = [];
  const server = createServer((request, response) => {
    agents.push(request.headers["user-agent"]);
    response.writeHead(200, { connection: "close" }).end();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => server.close());
  return { url: `http://127.0.0.1:${server.address().port}/v1/stream/`, agents };
}

const senders = {
  "a request of Cluster": (url, init) => new Cluster({ url }).request("GET", "s", init),
  "a connection of Cluster": (url, init) => new Cluster({ url }).connect().fetch(`${url}s`, init),
  proxyFetch: (url, init) => proxyFetch({ url, secret: "secret" })("http://model.test/", init),
};

for (const [name, send] of Object.entries(senders)) {
  test(`${name} names the product, unless the caller names another`, async (context) => {
    const { url, agents } = await listen(context);
    await send(url, {});
    await send(url, { headers: { "User-Agent": "app/1" } });
    assert.deepEqual(agents, [PRODUCT, "app/1"]);
  });
}

test("a page leaves the header to the browser", async (context) => {
  const url = "http://cluster.test/v1/stream/";
  const fetch = context.mock.fn(async () => new Response(null, { status: 204 }));
  await connect({ url, fetch }).fetch(`${url}s`);
  assert.equal(fetch.mock.calls[0].arguments[1].headers.has("user-agent"), false);
});
