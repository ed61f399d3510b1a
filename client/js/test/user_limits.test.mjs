// The limits of each user of a chat handler. The Python backends are tested with the same vectors.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { setImmediate as settle } from "node:timers/promises";
import { trackDownload } from "../server/chats/download.js";
import {
  estimateMemory,
  RateLimiter,
  READ_COST_MS,
  STORED_BYTES_PER_MS,
  UserLimits,
  WRITE_COST_MS,
} from "../server/chats/user-limits.js";

const suite = JSON.parse(readFileSync(new URL("../../../tests/client/ai/vectors/user_limits.json", import.meta.url)));
const SMALL = new Uint8Array(suite.largeRequestBytes);
const LARGE = new Uint8Array(suite.largeRequestBytes + 1);

/** Start a request that loads `body`, and return its state once it has finished or is waiting. */
async function startLoad(limits, user, body) {
  const request = { meter: limits.admit(user), state: "queued" };
  async function read() {
    request.state = "read";
    return { body };
  }
  request.meter.load(read).then(
    () => (request.state = "loaded"),
    (error) => (request.state = error.status),
  );
  await settle();
  return request;
}

test("estimates the memory of JSON", () => {
  for (const { json, bytes } of suite.memory) assert.equal(estimateMemory(Buffer.from(json)), bytes);
});

for (const { name, steps, lastDelayMs } of suite.rate) {
  test(name, () => {
    const limiter = new RateLimiter();
    let nowMs = 0;
    let delayMs;
    for (const { reads = 0, writes = 0, storedBytes, pauseMs = 0 } of steps) {
      nowMs += pauseMs;
      for (let count = 0; count < reads; count++) delayMs = limiter.charge(READ_COST_MS, nowMs);
      for (let count = 0; count < writes; count++) delayMs = limiter.charge(WRITE_COST_MS, nowMs);
      if (storedBytes) delayMs = limiter.charge(storedBytes / STORED_BYTES_PER_MS, nowMs);
    }
    assert.equal(delayMs, lastDelayMs);
  });
}

test("limits the open requests of each user, except for idle polls", () => {
  const limits = new UserLimits();
  const meters = Array.from({ length: suite.maxOpenRequests }, () => limits.admit("eve"));
  assert.throws(() => limits.admit("eve"), { status: 429 });
  limits.admit("ann");
  meters[0].close();
  meters[0].close();
  meters[1].waitIdle(new Promise(() => {}));
  limits.admit("eve");
  limits.admit("eve");
  assert.throws(() => limits.admit("eve"), { status: 429 });
});

test("counts an answer until it has ended, and not if its request has failed", async () => {
  const limits = new UserLimits();
  let end;
  const writing = new Promise((resolve) => (end = resolve));
  for (let count = 0; count < 2 * suite.maxAnswers; count++) {
    const meter = limits.admit("eve");
    meter.reserveAnswer();
    if (count % 2 === 1) meter.startAnswer(writing);
    meter.close();
  }
  assert.throws(() => limits.admit("eve").reserveAnswer(), { status: 429 });
  end();
  await settle();
  limits.admit("eve").reserveAnswer();
});

test("further answers of a user append less often", () => {
  const limits = new UserLimits();
  for (const expected of suite.ticksPerAppend) {
    const meter = limits.admit("eve");
    meter.reserveAnswer();
    assert.equal(meter.ticksPerAppend, expected);
  }
});

test("a user's large loads run one at a time, and few of the waiting ones hold a page", async () => {
  const limits = new UserLimits();
  const requests = [];
  for (let count = 0; count < suite.maxUnparsedPages + 2; count++) requests.push(await startLoad(limits, "eve", LARGE));
  const unparsed = Array(suite.maxUnparsedPages).fill("read");
  const states = () => requests.map(({ state }) => state);
  assert.deepEqual(states(), ["loaded", ...unparsed, "queued"]);
  assert.equal((await startLoad(limits, "ann", LARGE)).state, "loaded");
  requests[0].meter.finishLoading();
  await settle();
  assert.deepEqual(states(), ["loaded", "loaded", ...unparsed]);
});

test("all users share a few large loads, which neither uploads nor small loads need", async () => {
  const limits = new UserLimits();
  limits.admit("0").addUpload(LARGE);
  const requests = [];
  for (let user = 0; user <= suite.maxLargeLoads; user++) requests.push(await startLoad(limits, `${user}`, LARGE));
  assert.deepEqual([requests.at(-2).state, requests.at(-1).state], ["loaded", "read"]);
  assert.equal((await startLoad(limits, "ann", SMALL)).state, "loaded");
  requests[0].meter.waitIdle(new Promise(() => {}));
  await settle();
  assert.equal(requests.at(-1).state, "loaded");
});

test("refuses a large load while the user's unsent responses hold too much memory", async () => {
  const limits = new UserLimits();
  const holder = await startLoad(limits, "eve", Buffer.alloc(suite.maxUserBytes / 32, ","));
  holder.meter.finishLoading();
  const refused = await startLoad(limits, "eve", LARGE);
  assert.equal(refused.state, 429);
  refused.meter.close();
  holder.meter.close();
  assert.equal((await startLoad(limits, "eve", LARGE)).state, "loaded");
});

for (const { name, durationsMs, delayMs } of suite.loads) {
  test(name, async (t) => {
    let nowMs = 0;
    t.mock.method(performance, "now", () => nowMs);
    t.mock.timers.enable({ apis: ["setTimeout"] });
    const limits = new UserLimits();
    for (const durationMs of durationsMs) {
      const { meter } = await startLoad(limits, "eve", LARGE);
      nowMs += durationMs;
      meter.close();
    }
    await limits.admit("eve").charge(READ_COST_MS); // A small request never waits for large ones.
    const next = await startLoad(limits, "eve", LARGE);
    let waitedMs = 0;
    for (; next.state !== "loaded"; waitedMs += 1000) {
      t.mock.timers.tick(1000);
      await settle();
    }
    assert.equal(waitedMs, delayMs);
  });
}

test("does not charge the time in which a load waits for the cluster", async (t) => {
  let nowMs = 0;
  t.mock.method(performance, "now", () => nowMs);
  const limits = new UserLimits();
  for (let count = 0; count < 5; count++) {
    const { meter, state } = await startLoad(limits, "ann", LARGE);
    assert.equal(state, "loaded");
    await meter.load(async () => {
      nowMs += 2000;
      return { body: SMALL };
    });
    meter.close();
  }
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
    let hasEnded = false;
    const response = trackDownload(new Response(LARGE), () => (hasEnded = true));
    await settle();
    assert.ok(!hasEnded);
    await end(response, t.mock.timers);
    assert.ok(hasEnded);
  });
}
