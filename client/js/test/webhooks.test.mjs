// Tests of the verification of webhook requests, against a scripted key endpoint.
import assert from "node:assert/strict";
import { generateKeyPairSync, sign } from "node:crypto";
import { once } from "node:events";
import { afterEach, beforeEach, mock, test } from "node:test";
import { Cluster, WebhookReceiver, WebhookVerificationError } from "durable-streams-cluster/server";

const NOW_S = 1_800_000_000;
const WAKE = { subscription_id: "billing", wake_id: "w", generation: 1, streams: [], callback_token: "t" };
const { publicKey, privateKey } = generateKeyPairSync("ed25519");

let keyIds;
let fetchKeys;
let receiver;

beforeEach(() => {
  mock.timers.enable({ apis: ["Date"], now: 1000 * NOW_S });
  keyIds = ["one"];
  const jwk = publicKey.export({ format: "jwk" });
  fetchKeys = mock.fn(async () => Response.json({ keys: keyIds.map((kid) => ({ ...jwk, kid })) }));
  receiver = new WebhookReceiver(new Cluster({ url: "http://cluster/", fetch: fetchKeys }), "billing");
});

afterEach(() => mock.timers.reset());

function request({ body = JSON.stringify(WAKE), signedBody = body, timeS = NOW_S, keyId = "one", header } = {}) {
  const signature = sign(null, Buffer.from(`${timeS}.${signedBody}`), privateKey).toString("base64url");
  const headers = { "Webhook-Signature": header ?? `t=${timeS},kid=${keyId},ed25519=${signature}` };
  return new Request("http://backend/", { method: "POST", headers, body });
}

test("concurrent requests share one fetch of the keys", async () => {
  assert.deepEqual(await Promise.all([receiver.verify(request()), receiver.verify(request())]), [WAKE, WAKE]);
  assert.equal(fetchKeys.mock.callCount(), 1);
});

for (const [name, fields] of Object.entries({
  "a changed body": { signedBody: "{}" },
  "an old timestamp": { timeS: NOW_S - 301 },
  "a future timestamp": { timeS: NOW_S + 301 },
  "an unknown key": { keyId: "other" },
  "no signature": { header: "" },
  "a malformed signature": { header: `t=${NOW_S},kid=one,ed25519=%` },
  "another subscription": { body: JSON.stringify({ ...WAKE, subscription_id: "other" }) },
  "an oversized body": { body: JSON.stringify(WAKE) + " ".repeat(4 << 20) },
})) {
  test(`rejects ${name}`, async () => {
    assert.equal((await receiver.handle(request(fields), assert.fail)).status, 401);
  });
}

for (const ownId of ["billing", "acme~billing"]) {
  test(`a receiver whose short ID means ${ownId} accepts no other tenant's subscription`, async () => {
    await receiver.verify(request());
    fetchKeys.mock.mockImplementation(async () => Response.json({ id: ownId }));
    const verify = (id) => receiver.verify(request({ body: JSON.stringify({ ...WAKE, subscription_id: id }) }));
    await assert.rejects(verify("eve~billing"), WebhookVerificationError);
    assert.equal((await verify(ownId)).subscription_id, ownId);
  });
}

test("an unknown key causes at most one fetch in five seconds", async () => {
  await receiver.verify(request());
  keyIds.push("two");
  await assert.rejects(receiver.verify(request({ keyId: "two" })), WebhookVerificationError);
  mock.timers.tick(5001);
  assert.deepEqual(await receiver.verify(request({ keyId: "two" })), WAKE);
  assert.equal(fetchKeys.mock.callCount(), 2);
});

test("if the keys cannot be fetched, a cached key works and another one gets 503", async () => {
  await receiver.verify(request());
  fetchKeys.mock.mockImplementation(async () => new Response(null, { status: 404 }));
  mock.timers.tick(300_001);
  assert.deepEqual(await receiver.verify(request({ timeS: NOW_S + 300 })), WAKE);
  const unknown = request({ timeS: NOW_S + 300, keyId: "two" });
  assert.equal((await receiver.handle(unknown, assert.fail, { onWarning() {} })).status, 503);
});

test("rejects an invalid option or handler", async () => {
  await assert.rejects(receiver.handle(request(), assert.fail, { timeoutMs: Infinity }), /invalid timeoutMs/);
  await assert.rejects(receiver.handle(request(), assert.fail, { onWarning: "log" }), /must be a function/);
  for (const handler of [function* () {}, async function* () {}.bind(null), class {}, undefined]) {
    await assert.rejects(receiver.handle(request(), handler), /the handler must/);
  }
});

for (const [source, fields, leaseMs] of [
  ["the request", { lease_ttl_ms: 900 }, 600_000],
  ["the option if the request has none", {}, 900],
]) {
  test(`takes the lease duration from ${source}`, async () => {
    await receiver.verify(request());
    const requests = [];
    fetchKeys.mock.mockImplementation(async (_, { method, body }) => {
      if (method !== "POST") return new Response("data", { headers: { "Stream-Next-Offset": "1" } });
      requests.push(JSON.parse(body));
      return Response.json({ error: { code: "FENCED" } }, { status: 409 });
    });
    // The first request starts the attempt. Only a short lease needs a heartbeat, whose rejection ends the handler.
    fetchKeys.mock.mockImplementationOnce(async () => Response.json({}), fetchKeys.mock.callCount() + 1);
    const streams = [{ path: "a", acked_offset: "0", tail_offset: "1" }];
    const body = JSON.stringify({ ...WAKE, streams, ...fields });
    const handle = ({ signal }) => once(signal, "abort");
    const response = await receiver.handle(request({ body }), handle, { leaseMs, timeoutMs: 5000, onWarning() {} });
    assert.equal(response.status, 503);
    assert.deepEqual(
      requests.map(({ acks, done }) => ({ acks, done })),
      [{ acks: [], done: false }],
    );
  });
}

test("a shard that is down does not keep the lease of a request", async () => {
  await receiver.verify(request());
  const heartbeats = [];
  fetchKeys.mock.mockImplementation(async (_, { method, body }) => {
    if (method !== "POST") return new Response("data", { headers: { "Stream-Next-Offset": "1" } });
    const { acks, done } = JSON.parse(body);
    if (acks.length > 0) return new Response(null, { status: 503 });
    heartbeats.push(done);
    return Response.json({});
  });
  const body = JSON.stringify({ ...WAKE, streams: [{ path: "a", acked_offset: "0", tail_offset: "1" }] });
  const handle = mock.fn();
  assert.equal((await receiver.handle(request({ body }), handle)).status, 204);
  assert.deepEqual([handle.mock.callCount(), heartbeats.at(-1)], [0, true]);
});

for (const [status, code] of [
  [413, "quota_exceeded"],
  [409, "FENCED"],
]) {
  test(`responds with 503 if an acknowledgement fails with ${code}`, async () => {
    await receiver.verify(request());
    fetchKeys.mock.mockImplementation(async (_, { method, body }) => {
      if (method !== "POST") return new Response("data", { headers: { "Stream-Next-Offset": "1" } });
      return JSON.parse(body).acks.length > 0 ? Response.json({ error: { code } }, { status }) : Response.json({});
    });
    const body = JSON.stringify({ ...WAKE, streams: [{ path: "a", acked_offset: "0", tail_offset: "1" }] });
    assert.equal((await receiver.handle(request({ body }), assert.fail, { onWarning() {} })).status, 503);
  });
}
