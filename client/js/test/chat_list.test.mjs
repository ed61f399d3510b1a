// Tests of `syncChatList` in a tab whose visibility changes, against a scripted backend.
import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { test } from "node:test";
import { syncChatList } from "durable-streams-cluster/ai-sdk";

globalThis.document = Object.assign(new EventTarget(), { hidden: false });

function setHidden(hidden) {
  document.hidden = hidden;
  document.dispatchEvent(new Event("visibilitychange"));
}

test("a hidden tab holds no connection, and catches up when it is shown", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  async function passTime() {
    for (let step = 0; step < 10; step++) {
      await new Promise(setImmediate);
      t.mock.timers.tick(250);
    }
  }
  const requests = [];
  const fetch = (_url, { signal }) =>
    new Promise((respond, reject) => {
      requests.push({ signal, respond });
      signal.addEventListener("abort", () => reject(signal.reason));
    });
  const events = new EventEmitter();
  const onRetry = t.mock.fn();
  const endSync = syncChatList((chats) => events.emit("change", chats), { fetch, onRetry });

  setHidden(true);
  await passTime();
  assert.equal(requests.length, 1);
  assert.ok(requests[0].signal.aborted);

  setHidden(false);
  await passTime();
  requests[1].respond(Response.json({ chats: [{ id: "a" }], version: "1" }));
  assert.deepEqual(await once(events, "change"), [[{ id: "a" }]]);

  await passTime();
  endSync();
  await passTime();
  assert.equal(requests.length, 3);
  assert.ok(requests[2].signal.aborted);
  assert.equal(onRetry.mock.callCount(), 0);
});

test("the end of a failure is reported although the list has not changed", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const list = { chats: [{ id: "a" }], version: "1" };
  let requestCount = 0;
  async function fetch(url) {
    if (++requestCount === 2) throw new TypeError("network error");
    return url.endsWith("after=1") ? new Response(null, { status: 204 }) : Response.json(list);
  }
  const events = [];
  t.after(syncChatList(() => events.push("change"), { fetch, onRetry: () => events.push("retry") }));
  while (requestCount < 5) {
    await new Promise(setImmediate);
    t.mock.timers.tick(250);
  }
  assert.deepEqual(events, ["change", "retry", "change"]);
});
