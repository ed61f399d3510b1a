// The limits of each user of a chat handler. The Python backends are tested with the same vectors.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { setImmediate as settle } from "node:timers/promises";
import { trackDownload } from "../server/chats/download.js";
import { estimateMemory, UserLimits } from "../server/chats/user-limits.js";

const suite = JSON.parse(readFileSync(new URL("../../../tests/client/ai/vectors/user_limits.json", import.meta.url)));
const SMALL = new Uint8Array(suite.largeJsonBytes - 1);
const LARGE = new Uint8Array(suite.largeJsonBytes);
const NEVER = new Promise(() => {});

function createDeferred() {
  const deferred = {};
  deferred.promise = new Promise((resolve, reject) => Object.assign(deferred, { resolve, reject }));
  return deferred;
}

/** Let each request run until it waits. A turn passes to the next request in a task of its own. */
async function settleTurns() {
  for (let count = 0; count < 40; count++) await settle();
}

/** Start a request. Its `state` becomes "done", or the status of its error. */
async function start(limits, user, work, isUrgent = false) {
  const request = { state: "open" };
  const serve = async (meter) => (await work(meter)) ?? new Response();
  limits.serve(user, isUrgent, serve).then(
    (response) => Object.assign(request, { state: "done", response }),
    (error) => Object.assign(request, { state: error.status }),
  );
  await settleTurns();
  return request;
}

/** Return the state of a request that loads a body. */
async function load(limits, user, body = SMALL, isUrgent = false) {
  const work = async (meter) => void (await meter.load(async () => ({ body })));
  return (await start(limits, user, work, isUrgent)).state;
}

/** Stop the clock, which only the returned function advances. */
function mockClock(t) {
  let nowMs = 0;
  t.mock.method(performance, "now", () => nowMs);
  t.mock.timers.enable({ apis: ["setTimeout"] });
  return (durationMs) => {
    nowMs += durationMs;
    t.mock.timers.tick(durationMs);
    return settleTurns();
  };
}

test("estimates the memory of JSON", () => {
  for (const { json, bytes } of suite.memory) assert.equal(estimateMemory(Buffer.from(json)), bytes);
});

test("rejects unknown and invalid limits", () => {
  for (const limits of [{ maxAnswer: 1 }, { maxAnswers: 0 }, { maxBytes: "many" }]) {
    assert.throws(() => new UserLimits(limits), /"limits" can set only maxOpenRequests, maxAnswers, maxBytes/);
  }
});

for (const { name, steps, delayMs } of suite.rate) {
  test(name, async (t) => {
    const advance = mockClock(t);
    const limits = new UserLimits();
    let last;
    for (const { requests, storedBytes = 0, pauseMs = 0 } of steps) {
      await advance(pauseMs);
      for (let count = 1; count < requests; count++) await limits.serve("eve", false, async () => new Response());
      last = await start(limits, "eve", (meter) => meter.beginWrite(storedBytes));
    }
    assert.equal(await load(limits, "ann"), "done");
    assert.equal(await load(limits, "eve", SMALL, true), "done");
    let waitedMs = 0;
    for (; last.state !== "done"; waitedMs += 20) await advance(20);
    assert.equal(waitedMs, delayMs);
  });
}

for (const [passMs, pauseMs] of [
  [100, 5],
  [1000, 500],
]) {
  test(`a very large request pauses for ${pauseMs} ms after a pass of ${passMs} ms`, async (t) => {
    const advance = mockClock(t);
    const request = await start(new UserLimits(), "eve", async (meter) => {
      meter.addMemory(new Uint8Array(4 * 2 ** 20));
      advance(10_000); // The upload is not a pass.
      await meter.takeTurn();
      advance(passMs);
      await meter.pause();
    });
    await advance(pauseMs - 1);
    assert.equal(request.state, "open");
    await advance(1);
    assert.equal(request.state, "done");
  });
}

test("a large request keeps its turn until a read is slow, and neither stops nor other users wait", async (t) => {
  const advance = mockClock(t);
  const limits = new UserLimits();
  await start(limits, "eve", async (meter) => {
    await meter.load(async () => ({ body: LARGE }));
    await meter.load(() => NEVER);
  });
  const next = await start(limits, "eve", (meter) => meter.takeTurn());
  assert.equal(await load(limits, "eve", LARGE, true), "done");
  assert.equal(await load(limits, "ann", LARGE), "done");
  assert.equal(next.state, "open");
  await advance(suite.slowReadMs);
  assert.equal(next.state, "done");
});

test("a limited number of a user's small requests wait for the cluster together", async (t) => {
  const advance = mockClock(t);
  const limits = new UserLimits();
  const read = t.mock.fn(() => NEVER);
  for (let count = 0; count <= suite.maxReaders; count++) await start(limits, "eve", (meter) => meter.load(read));
  assert.equal(read.mock.callCount(), suite.maxReaders);
  await advance(suite.slowReadMs);
  assert.equal(read.mock.callCount(), suite.maxReaders);
});

test("a user's requests read one at a time while one of them is large", async (t) => {
  mockClock(t);
  const limits = new UserLimits();
  await start(limits, "eve", (meter) => meter.load(async () => ({ body: LARGE })).then(() => NEVER));
  const read = t.mock.fn(() => NEVER);
  for (let count = 0; count < 2; count++) await start(limits, "eve", (meter) => meter.load(read));
  assert.equal(read.mock.callCount(), 1);
});

test("a request has no turn while it waits for anything but a read", async () => {
  const limits = new UserLimits();
  await start(limits, "eve", (meter) => meter.load(async () => ({ body: LARGE })).then(() => NEVER));
  assert.equal(await load(limits, "eve", LARGE), "done");
});

test("limits the open requests of each user, including stops, except for waiting polls", async () => {
  const limits = new UserLimits();
  await start(limits, "eve", (meter) => {
    meter.markWaiting();
    return meter.takeTurn().then(() => NEVER);
  });
  const last = createDeferred();
  for (let count = 1; count < suite.defaults.maxOpenRequests; count++) await start(limits, "eve", () => NEVER);
  await start(limits, "eve", () => last.promise);
  assert.equal(await load(limits, "eve"), 429);
  assert.equal(await load(limits, "eve", SMALL, true), 429);
  assert.equal(await load(limits, "ann"), "done");
  last.reject(new Error("the request failed"));
  await settleTurns();
  assert.equal(await load(limits, "eve"), "done");
});

test("counts an answer until it has ended, and not if its request has failed", async () => {
  const limits = new UserLimits({ maxAnswers: 1 });
  const writing = createDeferred();
  const reserve = async () => (await start(limits, "eve", (meter) => meter.reserveAnswer())).state;
  assert.equal(await reserve(), "done");
  await start(limits, "eve", (meter) => {
    meter.reserveAnswer();
    meter.startAnswer(writing.promise);
  });
  assert.equal(await reserve(), 429);
  writing.reject(new Error("the answer failed"));
  await settleTurns();
  assert.equal(await reserve(), "done");
});

test("further answers of a user append less often", async () => {
  const limits = new UserLimits();
  const ticks = [];
  for (const _ of suite.ticksPerAppend) {
    await start(limits, "eve", (meter) => {
      meter.reserveAnswer();
      ticks.push(meter.ticksPerAppend);
      return NEVER;
    });
  }
  assert.deepEqual(ticks, suite.ticksPerAppend);
});

test("all users share a few large loads, which small loads do not need", async (t) => {
  const advance = mockClock(t);
  const limits = new UserLimits();
  for (let user = 0; user < suite.maxLargeLoads; user++) {
    await start(limits, `${user}`, (meter) => {
      meter.addMemory(LARGE);
      return meter.load(() => NEVER);
    });
  }
  const large = await start(limits, "ann", async (meter) => void (await meter.load(async () => ({ body: LARGE }))));
  assert.equal(large.state, "open");
  assert.equal(await load(limits, "bob"), "done");
  await advance(suite.slowReadMs);
  assert.equal(large.state, "done");
});

test("refuses a large load, but no stop or write, while an unsent response holds too much memory", async () => {
  const limits = new UserLimits({ maxBytes: 1 });
  const holder = await start(limits, "eve", (meter) => {
    meter.addMemory(LARGE);
    return new Response(LARGE);
  });
  assert.equal(await load(limits, "eve", LARGE), 429);
  assert.equal(await load(limits, "eve", SMALL), "done");
  assert.equal(await load(limits, "eve", LARGE, true), "done");
  const writer = await start(limits, "eve", (meter) => meter.beginWrite(1).then(() => meter.addMemory(LARGE)));
  assert.equal(writer.state, "done");
  await holder.response.arrayBuffer();
  assert.equal(await load(limits, "eve", LARGE), "done");
});

test("limits the memory of a user's stops", async () => {
  const limits = new UserLimits({ maxBytes: 1 });
  await start(limits, "eve", (meter) => meter.load(async () => ({ body: LARGE })).then(() => NEVER), true);
  assert.equal(await load(limits, "eve", LARGE, true), 429);
});

const ENDS_OF_DOWNLOADS = {
  read: async (response) => assert.equal((await response.arrayBuffer()).byteLength, LARGE.length),
  cancelled: (response) => response.body.cancel(),
  abandoned(response, timers) {
    timers.tick(60_000);
    return assert.rejects(response.arrayBuffer(), /stopped reading/);
  },
};
for (const [name, end] of Object.entries(ENDS_OF_DOWNLOADS)) {
  test(`a download ends when it is ${name}`, async (t) => {
    t.mock.timers.enable({ apis: ["setTimeout"] });
    const onEnd = t.mock.fn();
    const response = trackDownload(new Response(LARGE), onEnd);
    await settle();
    assert.equal(onEnd.mock.callCount(), 0);
    await end(response, t.mock.timers);
    assert.equal(onEnd.mock.callCount(), 1);
  });
}
