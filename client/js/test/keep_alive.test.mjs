// Tests of the renewal of a stream's TTL, against scripted responses.
import assert from "node:assert/strict";
import { it } from "node:test";
import { setImmediate } from "node:timers/promises";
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
  const methods = await renew([notFoundWithoutCode(), found(), found(), found(), found(), notFound()]);
  assert.deepEqual(methods, ["HEAD", "GET", "HEAD", "GET", "HEAD", "GET"]);
});

it("reports a proxy's 404 in response to a renewal", async () => {
  await assert.rejects(renew([found(), notFoundWithoutCode()]), { status: 404, code: "http_error" });
});

for (const [initialTtl, initialMethods] of [
  [undefined, ["HEAD", "HEAD", "HEAD"]],
  ["86400", ["HEAD", "GET", "HEAD", "HEAD"]],
]) {
  it(`follows a change of the TTL from ${initialTtl} to a minute`, async (t) => {
    t.mock.timers.enable({ apis: ["setTimeout", "Date"] });
    t.mock.method(performance, "now", () => Date.now());
    let ttl = initialTtl;
    const methods = [];
    async function respond(_url, { method }) {
      methods.push(method);
      return new Response(null, { headers: ttl ? { "stream-ttl": ttl } : {} });
    }
    /** Advance the clock, and return the methods of the requests in that time. */
    async function advance(seconds) {
      for (let second = 0; second < seconds; second++) {
        t.mock.timers.tick(1000);
        await setImmediate();
      }
      return methods.splice(0);
    }
    const work = Promise.withResolvers();
    const renewing = keepAlive(new Cluster({ url: "http://node", fetch: respond }), "s", work.promise);
    assert.deepEqual(await advance(50), initialMethods);
    ttl = "60";
    assert.deepEqual(await advance(40), ["HEAD", "GET", "HEAD", "GET"]);
    work.resolve();
    await renewing;
  });
}
