// Tests of the renewal of a stream's TTL, against scripted responses.
import assert from "node:assert/strict";
import { it } from "node:test";
import { Cluster } from "../server/cluster.js";
import { keepAlive } from "../server/keep-alive.js";

const found = () => new Response(null, { headers: { "stream-ttl": "1" } });
const notFoundWithoutCode = () => new Response(null, { status: 404 });
const notFound = () => Response.json({ error: { code: "not_found", message: "no stream" } }, { status: 404 });

/** Renew the TTL during work that never ends, and return the methods of the requests. */
async function renew(responses) {
  const methods = [];
  async function respond(_url, { method }) {
    methods.push(method);
    return responses.shift();
  }
  await keepAlive(new Cluster({ url: "http://node", fetch: respond }), "s", new Promise(() => {}));
  return methods;
}

it("ends without an error if the stream is missing", async () => {
  assert.deepEqual(await renew([notFoundWithoutCode(), notFound()]), ["HEAD", "GET"]);
});

it("continues after a proxy's 404 in response to HEAD", async () => {
  const methods = await renew([notFoundWithoutCode(), found(), found(), found(), notFound()]);
  assert.deepEqual(methods, ["HEAD", "GET", "HEAD", "GET", "GET"]);
});

it("reports a proxy's 404 in response to a renewal", async () => {
  await assert.rejects(renew([found(), notFoundWithoutCode()]), { status: 404, code: "http_error" });
});
