// The wait for the commit of a step's tool results. The clock advances only when a test says so.
import assert from "node:assert/strict";
import { it } from "node:test";
import { setImmediate as settle } from "node:timers/promises";
import { ResponseMeter } from "../server/ai-sdk/progress.js";
import { writeResponse } from "../server/ai-sdk/responses.js";
import { SHUTDOWN_MESSAGE } from "../server/answer-writer.js";
import { ClusterError } from "../server/cluster.js";
import { LeaseKeeper } from "../server/lease-keeper.js";

const HEARTBEAT_INTERVAL_MS = 1000;
const CALL = { type: "tool-input-available", toolCallId: "a", toolName: "send", input: {} };
const RESULTS = [
  { type: "tool-output-available", toolCallId: "a", output: 1 },
  { type: "tool-output-error", toolCallId: "a", errorText: "failed" },
  { type: "tool-output-denied", toolCallId: "a" },
];
const step = (...chunks) => [{ type: "start-step" }, ...chunks, { type: "finish-step" }];
const TOOL_STEP = step(CALL, RESULTS[0]);

/** Start a response whose appends stay in flight until the test calls `commit`. */
async function startResponse(context, chunks) {
  context.mock.timers.enable({ apis: ["setTimeout", "setInterval", "Date"] });
  context.mock.method(performance, "now", () => Date.now());
  let acknowledge;
  const response = {
    read: [],
    stored: [],
    heartbeatCount: 0,
    heartbeatError: undefined,
    hasSourceEnded: false,
    shutdown: new AbortController(),
    commit() {
      acknowledge();
      return settle();
    },
    awaitHeartbeat() {
      context.mock.timers.tick(HEARTBEAT_INTERVAL_MS);
      return settle();
    },
  };
  const cluster = {
    async send(method, _path, { body, signal }) {
      if (method === "PATCH") {
        if (response.heartbeatError) throw response.heartbeatError;
        response.heartbeatCount++;
        return;
      }
      await new Promise((resolve, reject) => {
        acknowledge = resolve;
        signal.addEventListener("abort", () => reject(signal.reason));
      });
      response.stored.push(...JSON.parse(body));
      return { headers: {} };
    },
    async request(_method, _path, { body }) {
      response.stored.push(...JSON.parse(body));
    },
  };

  async function* generate(signal) {
    for (const chunk of chunks) {
      if (signal.aborted) break;
      response.read.push(chunk);
      yield chunk;
    }
    response.hasSourceEnded = true;
    signal.throwIfAborted();
  }

  const backend = { store: { cluster }, watchShutdown: () => () => response.shutdown.signal.aborted };
  const resources = {
    lease: new LeaseKeeper(cluster, "response"),
    responseMeter: new ResponseMeter(),
    shutdownSignal: response.shutdown.signal,
  };
  response.error = writeResponse(backend, "response", resources, generate).catch((error) => error);
  await settle();
  return response;
}

for (const result of RESULTS) {
  it(`reads the next step only after ${result.type} is committed`, async (context) => {
    const first = step(CALL, result);
    const response = await startResponse(context, [...first, ...step()]);
    assert.deepEqual(response.read, first);
    await response.commit();
    assert.deepEqual(response.stored, first);
    assert.deepEqual(response.read, [...first, ...step()]);
  });
}

it("keeps waiting when only an earlier append is committed", async (context) => {
  const first = step({ type: "text-start", id: "t" }, { type: "text-delta", id: "t", delta: "x" }, CALL, RESULTS[0]);
  const response = await startResponse(context, [...first, ...step()]);
  await response.commit();
  await response.awaitHeartbeat();
  assert.deepEqual(response.read, first);
  await response.commit();
  assert.ok(response.hasSourceEnded);
});

it("does not wait after steps without tool results", async (context) => {
  const chunks = [...step(), ...TOOL_STEP, ...step(CALL), ...step()];
  const response = await startResponse(context, chunks);
  await response.commit();
  assert.deepEqual(response.read, chunks);
});

it("sends heartbeats during the wait", async (context) => {
  const response = await startResponse(context, [...TOOL_STEP, ...step()]);
  for (let count = 0; count < 100; count++) await response.awaitHeartbeat();
  assert.equal(response.heartbeatCount, 100);
  assert.deepEqual(response.read, TOOL_STEP);
});

for (const [cause, code, isFailure] of [
  ["a stop", "stream_closed", false],
  ["a lost lease", "lease_expired", true],
]) {
  it(`ends the wait after ${cause}`, async (context) => {
    const response = await startResponse(context, [...TOOL_STEP, ...step()]);
    response.heartbeatError = new ClusterError(cause, { status: 409, code });
    await response.awaitHeartbeat();
    assert.deepEqual(response.read, TOOL_STEP);
    assert.ok(response.hasSourceEnded);
    assert.equal(await response.error, isFailure ? response.heartbeatError : undefined);
    assert.deepEqual(response.stored, []);
  });
}

it("ends the wait at a shutdown, and still stores the results", async (context) => {
  const response = await startResponse(context, [...TOOL_STEP, ...step()]);
  response.shutdown.abort();
  await settle();
  assert.deepEqual(response.read, TOOL_STEP);
  assert.ok(response.hasSourceEnded);
  await response.commit();
  assert.equal((await response.error).message, SHUTDOWN_MESSAGE);
  assert.deepEqual(response.stored.slice(0, TOOL_STEP.length), TOOL_STEP);
  assert.equal(response.stored.at(-1).type, "error");
});
