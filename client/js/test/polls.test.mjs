// The long polls of the chat handlers, against a scripted cluster.
import assert from "node:assert/strict";
import { PassThrough } from "node:stream";
import { test } from "node:test";
import { setImmediate as settle } from "node:timers/promises";
import { ChatBackend } from "../server/chats/backend.js";
import { Notification } from "../server/chats/notification.js";
import { UserLimits } from "../server/chats/user-limits.js";
import { Cluster } from "../server/cluster.js";
import { LiveTails } from "../server/tanstack/live-tails.js";

const CHAT = { path: "chat" };
await new UserLimits().serve("ann", false, async (meter) => {
  CHAT.meter = meter;
  return new Response();
});

/** One stream, whose offsets are the numbers of its events. */
class Store {
  events = [];
  requests = [];
  #live = new PassThrough({ objectMode: true });

  append(event) {
    this.events.push(event);
    this.#live.write({ items: [event], nextOffset: `${this.events.length}` });
    return settle();
  }

  async *readPages(_chat, _path, offset) {
    this.requests.push("read");
    yield { items: this.events.slice(Number(offset)), nextOffset: `${Math.max(offset, this.events.length)}` };
  }

  follow() {
    this.requests.push("follow");
    return this.#live;
  }
}

test("one live read serves the polls of an answer, except for large pages", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const store = new Store();
  const tails = new LiveTails(store);
  const poll = (offset) => tails.read(CHAT, offset, new AbortController().signal);
  const first = poll("0");
  await settle();
  await store.append("a");
  assert.deepEqual(await first, { events: ["a"], nextOffset: "1" });
  await store.append("b");
  await store.append("c");
  assert.deepEqual(await poll("1"), { events: ["b", "c"], nextOffset: "3" });
  assert.deepEqual(store.requests, ["read", "follow"]);

  const last = poll("3");
  await store.append("d".repeat(100_000));
  assert.deepEqual(await last, { events: store.events.slice(3), nextOffset: "4" });
  assert.deepEqual(store.requests, ["read", "follow", "read"]);
});

test("polls beyond the tail do not wake each other", async () => {
  const store = new Store();
  const tails = new LiveTails(store);
  for (const offset of ["5", "6"]) {
    tails.read(CHAT, offset, new AbortController().signal);
    await settle();
  }
  assert.deepEqual(store.requests, ["read", "follow", "read", "follow"]);
});

test("SIGTERM ends a poll and its connection, if the web server handles the signal", async (t) => {
  t.mock.timers.enable({ apis: ["setTimeout"] });
  const listenerCounts = [];
  process.on("SIGTERM", () => listenerCounts.push(process.listenerCount("SIGTERM")));
  const backend = new ChatBackend(
    { cluster: new Cluster({ url: "http://a" }), authenticate() {}, generate() {} },
    "chats",
  );
  const poll = () =>
    backend.poll({ ...CHAT, request: new Request("http://app/") }, (signal) => new Notification().wait(signal));

  const before = poll();
  t.mock.timers.tick(15_000);
  assert.equal((await before).headers.get("connection"), null);
  const during = poll();
  process.emit("SIGTERM");
  assert.equal((await during).headers.get("connection"), "close");
  const after = poll();
  t.mock.timers.tick(1000);
  assert.equal((await after).headers.get("connection"), "close");
  assert.deepEqual(listenerCounts, [1]);
});

test("SIGINT begins the shutdown like SIGTERM", async () => {
  // The state of a shutdown is final, so this test needs its own instance of the module.
  const { watchTermination } = await import("../server/chats/termination.js?sigint");
  process.once("SIGINT", () => {});
  const termination = watchTermination();
  assert.equal(termination.hasBegun, false);
  process.emit("SIGINT");
  assert.equal(termination.hasBegun, true);
});
