// The pause of a writer whose timers are late. The tests move the clock and fire the timers separately.
import assert from "node:assert/strict";
import { it } from "node:test";
import { setImmediate as settle } from "node:timers/promises";
import { AnswerWriter, SHUTDOWN_MESSAGE } from "../server/answer-writer.js";
import { ClusterError } from "../server/cluster.js";

const PROBE_INTERVAL_MS = 100;
const LAG_THRESHOLD_MS = 300;
const READ_BUDGET_MS = 100;
const BACKLOG = ["a", "b", "c"];
const LONG_BACKLOG = Array(100).fill("x");
const STOP = new ClusterError("the answer was stopped", { status: 409, code: "stream_closed" });

/** A writer whose model is silent until the test emits text, and whose appends wait until the test commits them. */
class Answer {
  /** The deltas that the writer has read. */
  read = [];
  storedText = "";
  /** The time that the source takes to produce each chunk. */
  chunkCostMs = 0;
  hasSourceEnded = false;
  shutdown = new AbortController();
  #timers;
  #nowMs = 0;
  #model;
  #commits = [];
  #failHeartbeat;

  constructor(context, { mockedTimers = ["setTimeout", "setInterval", "Date"] } = {}) {
    this.#timers = context.mock.timers;
    this.#timers.enable({ apis: mockedTimers });
    context.mock.method(performance, "now", () => this.#nowMs);
    const cluster = { send: (_method, _path, options) => this.#append(options) };
    const sendHeartbeats = () =>
      new Promise((_resolve, reject) => {
        this.#failHeartbeat = reject;
      });
    const writer = new AnswerWriter(cluster, "answer", {
      appendHeaders: async () => ({}),
      lease: { sendHeartbeats, recordRenewal() {} },
      finishType: "finish",
      toStored: (chunk) => [chunk],
      storeFailure: async () => {},
      shutdownSignal: this.shutdown.signal,
    });
    const deltas = new ReadableStream({
      start: (controller) => {
        this.#model = controller;
      },
    });
    const source = writer.toSource((signal) => this.#generate(deltas, signal));
    /** The writer's error, or `undefined` if it has ended normally. */
    this.error = source.next().then(
      () => undefined,
      (error) => error,
    );
    // An answer that is still being written would reduce the read budget in later tests.
    context.after(() => this.stop());
  }

  /** Advance the clock without firing a timer, as a synchronous call does. */
  block(durationMs) {
    this.#nowMs += durationMs;
  }

  /** Advance the clock, and fire the timers that are due. */
  async advance(durationMs) {
    this.#nowMs += durationMs;
    this.#timers.tick(durationMs);
    await settle();
  }

  /** Fire the timers without a delay, but not the probe's, which stays overdue. */
  async fireShortTimers() {
    this.#timers.tick(1);
    await settle();
  }

  async emit(deltas) {
    for (const delta of deltas) this.#model.enqueue(delta);
    await settle();
  }

  async endModel() {
    this.#model.close();
    await settle();
  }

  async commit() {
    this.#commits.shift()();
    await settle();
  }

  /** Stop the answer through another process, which the writer learns from a heartbeat. */
  async stop() {
    this.#failHeartbeat(STOP);
    await settle();
  }

  async *#generate(deltas, signal) {
    for await (const delta of deltas) {
      if (signal.aborted) break;
      this.read.push(delta);
      this.block(this.chunkCostMs);
      yield { type: "text-delta", id: "t", delta };
    }
    this.hasSourceEnded = true;
  }

  async #append({ body = "[]", signal }) {
    await new Promise((resolve, reject) => {
      this.#commits.push(resolve);
      signal.addEventListener("abort", () => reject(signal.reason));
    });
    for (const { delta } of JSON.parse(body)) this.storedText += delta;
    return { headers: {} };
  }
}

async function startPausedAnswer(context) {
  const answer = new Answer(context);
  answer.block(PROBE_INTERVAL_MS + LAG_THRESHOLD_MS);
  await answer.emit(BACKLOG);
  assert.deepEqual(answer.read, ["a"]);
  return answer;
}

it("reads ahead of its appends while the timers are less than 300 ms late", async (context) => {
  const answer = new Answer(context);
  await answer.advance(10 * PROBE_INTERVAL_MS);
  answer.block(PROBE_INTERVAL_MS + LAG_THRESHOLD_MS - 1);
  await answer.emit(BACKLOG);
  assert.deepEqual(answer.read, BACKLOG);
  assert.equal(answer.storedText, "");
});

it("stays paused until its chunks are stored, even if the timers recover", async (context) => {
  const answer = await startPausedAnswer(context);
  await answer.advance(10 * PROBE_INTERVAL_MS);
  assert.deepEqual(answer.read, ["a"]);
  await answer.commit();
  assert.deepEqual(answer.read, BACKLOG);
});

it("lets the overdue timers run after a commit, and then resumes even if they are late again", async (context) => {
  const answer = await startPausedAnswer(context);
  await answer.commit();
  assert.equal(answer.storedText, "a");
  assert.deepEqual(answer.read, ["a"]);
  await answer.fireShortTimers();
  assert.deepEqual(answer.read, BACKLOG);
});

/** Start a paused answer with a long backlog. The whole read budget suffices for 20 of its chunks. */
async function startCostlyAnswer(context) {
  const answer = await startPausedAnswer(context);
  answer.chunkCostMs = READ_BUDGET_MS / 20;
  await answer.emit(LONG_BACKLOG);
  return answer;
}

/** End a pause, and return the number of chunks that the writer reads before the next one. */
async function countReadsAfterPause(answer) {
  const before = answer.read.length;
  await answer.advance(PROBE_INTERVAL_MS); // The flush tick starts the append.
  answer.block(PROBE_INTERVAL_MS + LAG_THRESHOLD_MS);
  await answer.commit();
  await answer.fireShortTimers();
  return answer.read.length - before;
}

/** Start another answer in this process, and return a function that stops it. */
function startSilentAnswer(context) {
  let failHeartbeat;
  const sendHeartbeats = () =>
    new Promise((_resolve, reject) => {
      failHeartbeat = reject;
    });
  const writer = new AnswerWriter({}, "silent", { lease: { sendHeartbeats } });
  writer.toSource(() => new Promise(() => {})).next();
  async function stop() {
    failHeartbeat(STOP);
    await settle();
  }
  context.after(stop);
  return stop;
}

it("reads for 100 ms after each pause if it is the only writer", async (context) => {
  const answer = await startCostlyAnswer(context);
  assert.equal(await countReadsAfterPause(answer), 20);
  assert.equal(await countReadsAfterPause(answer), 20);
});

it("divides the read budget by the number of answers that are being written", async (context) => {
  const answer = await startCostlyAnswer(context);
  const stops = Array.from({ length: 3 }, () => startSilentAnswer(context));
  assert.equal(await countReadsAfterPause(answer), 5);
  await stops[0]();
  await stops[1]();
  assert.equal(await countReadsAfterPause(answer), 10);
});

it("ends the pause after a stop", async (context) => {
  const answer = await startPausedAnswer(context);
  await answer.stop();
  assert.ok(answer.hasSourceEnded);
  assert.equal(await answer.error, undefined);
});

it("ends the pause at a shutdown, and still stores its chunks", async (context) => {
  const answer = await startPausedAnswer(context);
  answer.shutdown.abort();
  await settle();
  assert.ok(answer.hasSourceEnded);
  await answer.commit();
  assert.equal(answer.storedText, "a");
  assert.equal((await answer.error).message, SHUTDOWN_MESSAGE);
});

const ENDINGS = {
  async "the answer is complete"(answer) {
    await answer.endModel();
    await answer.commit();
  },
  "a hung model is stopped": (answer) => answer.stop(),
};

for (const [ending, end] of Object.entries(ENDINGS)) {
  it(`unrefs the probe's timer, and clears it when ${ending}`, async (context) => {
    const setTimer = context.mock.method(globalThis, "setInterval");
    const clearTimer = context.mock.method(globalThis, "clearInterval");
    const answer = new Answer(context, { mockedTimers: ["setTimeout", "Date"] });
    const timer = setTimer.mock.calls[0].result;
    context.after(() => timer.close());
    assert.equal(timer.hasRef(), false);
    await end(answer);
    assert.ok(clearTimer.mock.calls.some((call) => call.arguments[0] === timer));
  });
}
