// Tests of the console's HTTP client, against scripted responses.
import assert from "node:assert/strict";
import { test } from "node:test";

// The router uses these browser globals when it is imported.
globalThis.addEventListener = () => {};
globalThis.location = { hash: "" };
const { request } = await import("./api.js");

test("takes a proxy's 404 for an outage, for at most 60 seconds", async (context) => {
  let nowMs = 0;
  context.mock.method(Date, "now", () => nowMs);
  context.mock.method(globalThis, "fetch", async () => new Response("404 page not found", { status: 404 }));
  await assert.rejects(request("v1/stream/s"), { status: 502, isTransient: true });
  nowMs = 59_000;
  await assert.rejects(request("v1/stream/s"), { status: 502 });
  nowMs = 60_000;
  await assert.rejects(request("v1/stream/s"), { status: 404, isTransient: false });
});

test("reports the server's own 404 at once", async (context) => {
  context.mock.method(globalThis, "fetch", async () =>
    Response.json({ error: { code: "not_found" } }, { status: 404 }),
  );
  await assert.rejects(request("v1/stream/missing"), { status: 404, code: "not_found" });
});
