// The warnings of `Cluster`, in mocked time.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Cluster } from "durable-streams-cluster/server";

test("warns at most once a minute about a request that has failed for more than 30 seconds", async (context) => {
  context.mock.timers.enable({ apis: ["Date"], now: 0 });
  const warnings = [];
  context.mock.method(console, "warn", (message) => warnings.push([Date.now(), message]));
  const failureTimesMs = [29_000, 31_000, 90_000, 91_000];
  async function fetch() {
    if (failureTimesMs.length === 0) return new Response(null, { status: 204 });
    context.mock.timers.setTime(failureTimesMs.shift());
    return new Response(null, { status: 503 });
  }
  await new Cluster({ url: "http://a", fetch }).request("GET", "s", { timeoutMs: Infinity });
  const message = "a request to the cluster keeps failing (retrying): GET http://a/v1/stream/s failed with status 503";
  assert.deepEqual(warnings, [
    [31_000, message],
    [91_000, message],
  ]);
});
