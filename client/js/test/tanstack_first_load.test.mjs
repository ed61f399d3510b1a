// Tests of the wait for a TanStack AI page's first load.
import assert from "node:assert/strict";
import { test } from "node:test";
import { Backend } from "../tanstack/backend.js";
import { FirstLoad } from "../tanstack/first-load.js";

test("a stop withholds a request only until the history has loaded", async () => {
  const backend = new Backend("/chat", { fetch: async () => Response.json({ keep: 0, messages: [] }) });
  const load = new FirstLoad(backend, new AbortController().signal);
  const early = load.wait();
  load.rejectWaiters("stopped");
  await load.history;
  const late = load.wait();
  load.rejectWaiters("stopped");
  assert.deepEqual([await early, await late], ["stopped", undefined]);
});
