// The timeout of an attempt in a process with long turns of the event loop. The clock and the network are fake.
import assert from "node:assert/strict";
import { it } from "node:test";
import { setImmediate as settle } from "node:timers/promises";
import { AttemptTimer } from "../server/attempt-timer.js";
import { Cluster } from "../server/cluster.js";

const TIMEOUT_MS = 1500;
const LONG_TURN_MS = 3000;

/** Return a function that runs one turn of the event loop. However long it takes, it fires each timer at most once. */
function mockEventLoop(context) {
  let nowMs = 0;
  const timers = new Set();
  context.mock.method(performance, "now", () => nowMs);
  context.mock.method(globalThis, "clearTimeout", (timer) => timers.delete(timer));
  context.mock.method(globalThis, "setTimeout", (callback, delayMs) => {
    const timer = { callback, dueAtMs: nowMs + delayMs };
    timers.add(timer);
    return timer;
  });
  return function runTurn(durationMs) {
    nowMs += durationMs;
    for (const timer of [...timers].filter(({ dueAtMs }) => dueAtMs <= nowMs)) {
      timers.delete(timer);
      timer.callback();
    }
  };
}

for (const { turnMs, isConnected, turns } of [
  { turnMs: 1, isConnected: false, turns: TIMEOUT_MS },
  { turnMs: 1, isConnected: true, turns: TIMEOUT_MS },
  { turnMs: LONG_TURN_MS, isConnected: false, turns: 6 },
  { turnMs: LONG_TURN_MS, isConnected: true, turns: 3 },
]) {
  it(`expires after ${turns} turns of ${turnMs} ms ${isConnected ? "with" : "without"} a connection`, (context) => {
    const runTurn = mockEventLoop(context);
    const onTimeout = context.mock.fn();
    const timer = new AttemptTimer(TIMEOUT_MS, onTimeout);
    if (isConnected) timer.recordConnection();
    for (let turn = 1; turn < turns; turn++) runTurn(turnMs);
    assert.equal(onTimeout.mock.callCount(), 0);
    runTurn(turnMs);
    assert.equal(onTimeout.mock.callCount(), 1);
  });
}

it("does not expire after it is stopped", (context) => {
  const runTurn = mockEventLoop(context);
  const onTimeout = context.mock.fn();
  const timer = new AttemptTimer(TIMEOUT_MS, onTimeout);
  runTurn(LONG_TURN_MS);
  timer.stop();
  for (let turn = 0; turn < 10; turn++) runTurn(LONG_TURN_MS);
  assert.equal(onTimeout.mock.callCount(), 0);
});

it("lets a request read a response that has arrived during a long turn", async (context) => {
  const runTurn = mockEventLoop(context);
  async function fetch(_url, { signal }) {
    runTurn(LONG_TURN_MS);
    await settle();
    signal.throwIfAborted();
    return new Response("late");
  }
  const cluster = new Cluster({ url: "http://127.0.0.1/v1/stream/", fetch });
  const response = await cluster.request("GET", "s", { timeoutMs: 0, attemptTimeoutMs: TIMEOUT_MS });
  assert.equal(await response.text(), "late");
});
