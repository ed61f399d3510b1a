// The rules of a worker's slots, claims and handler calls, with a fake server and in virtual time.
import assert from "node:assert/strict";
import { test } from "node:test";
import { ClusterError } from "../server/cluster.js";
import { NO_CHECKPOINT } from "../server/subscriptions/attempts.js";
import { resolveOptions } from "../server/subscriptions/options.js";
import { Pool } from "../server/subscriptions/pool.js";
import { runWorker } from "../server/subscriptions/worker.js";

const WORKER_LOST = "WorkerLost: the worker crashed, hung or was disconnected during the attempt";
const LEASE_MS = 30_000;
const HEADERS = { "content-type": "application/json", "stream-next-offset": "1" };

/** A stream with one append. It has 20 messages if the path ends in "batch", and otherwise one. */
function pending(path, checkpoint) {
  return { path, offset: "0", tail: "1", checkpoint: { ...NO_CHECKPOINT, ...checkpoint } };
}

function backlog(id, count) {
  return Array.from({ length: count }, (_, number) => pending(`${id}/${number}`));
}

/** A stream whose worker was lost during an attempt. */
function lost(path, failures = 0, error = "") {
  return pending(path, { checksum: 1, running: true, failures, error });
}

function failAtOnce() {
  throw new ClusterError("overloaded", { status: 503, code: "unavailable" });
}

function failAtTimeout(_, timeoutMs) {
  const error = new ClusterError("no response", { status: 0, code: "unreachable" });
  return new Promise((_, reject) => setTimeout(reject, timeoutMs, error));
}

/** A worker whose runs last until the test finishes them, and its server. A path starts with its subscription's ID. */
class Worker {
  #timers;
  #finishers = new Map();
  #nowMs = 0;
  #waiting = [];
  /** By path, the streams that the server has granted. */
  held = new Map();
  /** By path, the latest stored cursor. */
  acks = new Map();
  requests = [];
  deadLetters = [];
  warnings = [];
  isShared = false;
  /** Receives each request, its timeout and its subscription, and can delay or fail it. */
  onRequest = () => {};
  /** Receives each work item and the function that ends its run. */
  onStart = (work, finish) => work.signal.addEventListener("abort", finish);

  constructor(t, options) {
    t.mock.timers.enable({ apis: ["setTimeout"] });
    t.mock.method(performance, "now", () => this.#nowMs);
    this.#timers = t.mock.timers;
    const cluster = {
      send: async (_, path) => {
        const messages = Array(path.endsWith("batch") ? 20 : 1).fill(1);
        return { headers: HEADERS, body: new TextEncoder().encode(JSON.stringify(messages)) };
      },
      request: async (method, path) => method === "POST" && this.deadLetters.push(path),
    };
    const onWarning = (message) => this.warnings.push(message);
    const resolved = resolveOptions((work) => this.#handle(work), { onWarning, ...options });
    this.pool = new Pool(cluster, resolved, this.#exchange.bind(this), false);
  }

  get running() {
    return [...this.#finishers.keys()];
  }

  async submit(...streams) {
    this.#waiting.push(...streams);
    for (const id of new Set(streams.map(({ path }) => path.split("/")[0]))) this.pool.candidates.add(id);
    await this.advance(100); // A busy worker gives others a head start.
  }

  async finish(path) {
    this.#finishers.get(path)();
    await this.advance(0);
  }

  /** Let time pass. A stall does that within one turn of the event loop. */
  async advance(durationMs, stepMs = 100) {
    for (let elapsedMs = 0; elapsedMs < durationMs; elapsedMs += stepMs) {
      await this.#settle();
      this.#nowMs += stepMs;
      this.#timers.tick(stepMs);
    }
    await this.#settle();
  }

  async #settle() {
    for (let round = 0; round < 6; round++) {
      await new Promise(setImmediate);
      this.#timers.tick(0);
    }
  }

  async #handle(work) {
    assert.ok(!this.#finishers.has(work.path));
    await new Promise((resolve) => {
      this.#finishers.set(work.path, resolve);
      this.onStart(work, resolve);
    });
    this.#finishers.delete(work.path);
  }

  async #exchange(id, request, timeoutMs) {
    this.requests.push(request);
    await this.onRequest(request, timeoutMs, id);
    for (const ack of request.acks) this.acks.set(ack.path, ack);
    const isOwn = ({ path }) => path.startsWith(`${id}/`);
    for (const stream of [...this.held.values()].filter(isOwn)) {
      if (request.keep.includes(stream.path)) continue;
      this.held.delete(stream.path);
      const { offset, checkpoint, retry_after_ms } = this.acks.get(stream.path) ?? stream;
      if (offset === stream.tail || retry_after_ms) continue;
      this.#waiting.push({ ...stream, checkpoint: { ...checkpoint, running: false } });
    }
    const offers = this.#waiting.filter(isOwn);
    const grants = offers.splice(0, request.take);
    this.#waiting = this.#waiting.filter((stream) => !grants.includes(stream));
    for (const stream of grants) this.held.set(stream.path, stream);
    return {
      grants: grants.map((grant) => ({ ...grant, is_started: grant.checkpoint.checksum === 0 })),
      lease_ttl_ms: LEASE_MS,
      shared: this.isShared,
      has_more: offers.length > 0,
      has_interrupted: offers[0]?.checkpoint.running,
      unstored: [],
    };
  }

  /** End the lease on the server. The running attempts count as lost. */
  expire() {
    this.#waiting.push(...[...this.held.keys()].map((path) => lost(path)));
    this.held.clear();
  }
}

test("subscriptions share the slots, and the worker holds only the streams that it serves", async (t) => {
  const worker = new Worker(t, { concurrency: 3 });
  await worker.submit(...backlog("a", 1));
  await worker.submit(...backlog("b", 5));
  assert.deepEqual(worker.running, ["a/0", "b/0", "b/1"]);
  assert.deepEqual([...worker.held.keys()], worker.running);
});

test("a freed slot goes to the subscription that was served longest ago, and the idle claim ends", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  await worker.submit(...backlog("a", 5));
  await worker.submit(...backlog("b", 1));
  await worker.advance(300);
  await worker.finish("a/0");
  assert.deepEqual([...worker.held.keys()], ["b/0"]);
});

test("an owner gains nothing from having many subscriptions", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  worker.pool.candidates.updateOwners(["a1", "a2", "b1"].map((id) => ({ id, owner: id[0] })));
  await worker.submit(pending("a1/0"), pending("a2/0"), pending("b1/0"));
  await worker.finish("a1/0");
  assert.deepEqual(worker.running, ["b1/0"]);
});

test("a subscription whose shard is down occupies one slot", async (t) => {
  const worker = new Worker(t, { concurrency: 3 });
  worker.onRequest = (request, timeoutMs, id) => id === "a" && failAtTimeout(request, timeoutMs);
  await worker.submit(...backlog("a", 5));
  await worker.submit(...backlog("b", 5));
  assert.deepEqual(worker.running, ["b/0", "b/1"]);
});

test("repeated announcements give no further slot to a subscription whose shard is down", async (t) => {
  const worker = new Worker(t, { concurrency: 3 });
  worker.onRequest = (request, timeoutMs, id) => id === "a" && failAtTimeout(request, timeoutMs);
  for (const stream of backlog("a", 5)) await worker.submit(stream);
  await worker.submit(...backlog("b", 5));
  assert.deepEqual(worker.running, ["b/0", "b/1"]);
});

test("an exchange that exceeds a quota is retried after its Retry-After", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  const headers = new Headers({ "Retry-After": "3" });
  worker.onRequest = () => Promise.reject(new ClusterError("full", { status: 413, code: "quota_exceeded", headers }));
  await worker.submit(...backlog("a", 1));
  worker.onRequest = () => {};
  await worker.advance(2500);
  assert.deepEqual(worker.running, []);
  await worker.advance(1000);
  assert.deepEqual(worker.running, ["a/0"]);
});

test("an unexpected exception in an exchange fails the worker", async (t) => {
  const worker = new Worker(t, { concurrency: 2 });
  await worker.submit(...backlog("a", 1));
  const error = new TypeError("unexpected");
  worker.onRequest = () => Promise.reject(error);
  await worker.submit(pending("a/1"));
  assert.deepEqual(worker.running, []);
  await Promise.all([assert.rejects(worker.pool.close(), error), worker.advance(0)]);
});

test("a worker outlasts a failure of its token function", async () => {
  const stopping = new AbortController();
  let exchangeCount = 0;
  const cluster = {
    urlOf: (path) => `http://cluster/${path}`,
    async send(method, _, { query, signal }) {
      if (query?.live) await new Promise((_, reject) => signal.addEventListener("abort", reject));
      if (method === "GET") return { headers: HEADERS, body: Buffer.from('{"id": "a", "wake_stream": "wakes"}') };
      exchangeCount++;
      if (exchangeCount === 1) throw new Error("the identity provider is down");
      stopping.abort();
      return { body: Buffer.from('{"grants": [], "unstored": []}') };
    },
  };
  await runWorker(cluster, "a", assert.fail, { signal: stopping.signal });
  assert.equal(exchangeCount, 2);
});

test("slots that finish together acknowledge and take more in one exchange", async (t) => {
  const worker = new Worker(t, { concurrency: 3 });
  await worker.submit(...backlog("a", 9));
  worker.requests.length = 0;
  await Promise.all(worker.running.map((path) => worker.finish(path)));
  assert.deepEqual(
    worker.requests.map(({ acks, take }) => [acks.length, take]),
    [[3, 3]],
  );
});

test("an idle worker sends no exchange", async (t) => {
  const worker = new Worker(t, { concurrency: 3 });
  await worker.submit(...backlog("a", 1));
  await worker.finish("a/0");
  worker.requests.length = 0;
  await worker.advance(2 * LEASE_MS, 1000);
  assert.deepEqual(worker.requests, []);
});

/** Return a worker with four slots, which serves the backlog "a" and has just started the newer backlog "b". */
async function holdTwoBacklogs(t, { isShared = false } = {}) {
  const worker = new Worker(t, { concurrency: 4 });
  worker.isShared = isShared;
  await worker.submit(...backlog("a", 50));
  await worker.submit(...backlog("b", 50));
  await replaceRun(worker, "a/0");
  assert.deepEqual(worker.running, ["a/1", "a/2", "a/3", "b/0"]);
  return worker;
}

/** Finish a run after it has used up its turn. */
async function replaceRun(worker, path) {
  await worker.advance(300);
  await worker.finish(path);
}

for (const [isShared, expected] of [
  [false, "bbbb"],
  [true, "baba"],
]) {
  test(isShared ? "shared backlogs take turns" : "all unshared backlogs but the newest lose their slots", async (t) => {
    const worker = await holdTwoBacklogs(t, { isShared });
    for (const path of ["a/1", "a/2", "a/3"]) await replaceRun(worker, path);
    assert.equal(worker.running.map((path) => path[0]).join(""), expected);
  });
}

test("a long run does not stall the rest of its backlog", async (t) => {
  const worker = await holdTwoBacklogs(t);
  for (let count = 0; count < 20; count++) await replaceRun(worker, worker.running[1]);
  assert.ok(worker.running.slice(1).some((path) => path.startsWith("a/")));
});

test("the messages of a lost worker run first and concurrently", async (t) => {
  const worker = new Worker(t, { concurrency: 2 });
  await worker.submit(...backlog("b", 1));
  await worker.submit(lost("a/0"), lost("a/1"));
  await worker.submit(...backlog("c", 1));
  await worker.advance(300);
  await worker.finish("b/0");
  assert.deepEqual(worker.running, ["a/0", "a/1"]);
});

for (const [maxAttempts, failures, error, outcome] of [
  [1, 0, "", "with others"],
  [1, 1, WORKER_LOST, "alone"],
  [1, 2, WORKER_LOST, "never"],
  [5, 2, WORKER_LOST, "with others"],
  [5, 3, WORKER_LOST, "alone"],
  [5, 4, WORKER_LOST, "never"],
  [5, 4, "RangeError", "alone"], // The lost attempt ran with others, so its crash proves nothing.
]) {
  const history = `${failures} of ${maxAttempts} failures (${error.slice(0, 10)}) and a crash`;
  test(`after ${history}, a message runs ${outcome}`, async (t) => {
    const worker = new Worker(t, { concurrency: 3, maxAttempts });
    await worker.submit(...backlog("b", 1));
    await worker.submit(lost("a/0", failures, error));
    if (outcome === "never") {
      await worker.finish("b/0");
      while (worker.deadLetters.length === 0 && !worker.running.includes("a/0")) await worker.advance(0);
      assert.deepEqual(worker.deadLetters, ["a/0.dead-letters/a"]);
    } else if (outcome === "with others") {
      assert.deepEqual(worker.running, ["b/0", "a/0"]);
    } else {
      await worker.submit(...backlog("c", 1));
      assert.deepEqual(worker.running, ["b/0"]);
      await worker.finish("b/0");
      assert.deepEqual([worker.running, [...worker.held.keys()]], [["a/0"], ["a/0"]]);
      await worker.finish("a/0");
      assert.deepEqual(worker.running, ["c/0"]);
    }
  });
}

test("the message after one that has run alone runs with others", async (t) => {
  const worker = new Worker(t, { concurrency: 2, maxAttempts: 1 });
  await worker.submit(lost("a/batch", 1, WORKER_LOST), pending("a/0"));
  assert.deepEqual(worker.running, ["a/batch"]);
  await worker.finish("a/batch");
  assert.deepEqual(worker.running.toSorted(), ["a/0", "a/batch"]);
});

test("a turn ends when its handler has used a quarter of a second", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  await worker.submit(pending("a/batch"), pending("a/0"));
  await replaceRun(worker, "a/batch");
  assert.deepEqual(worker.running, ["a/0"]);
});

test("a turn has 16 messages even if the server is slow", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  await worker.submit(pending("a/batch"), pending("a/0"));
  worker.onRequest = () => new Promise((resolve) => setTimeout(resolve, 300));
  for (let count = 0; count < 16; count++) {
    assert.deepEqual(worker.running, ["a/batch"]);
    await worker.finish("a/batch");
    await worker.advance(300);
  }
  assert.deepEqual(worker.running, ["a/0"]);
});

test("a failed request cancels no other run", async (t) => {
  const worker = new Worker(t, { concurrency: 3 });
  await worker.submit(...backlog("a", 2));
  worker.onRequest = failAtOnce;
  await worker.finish("a/1");
  await worker.advance(LEASE_MS / 2);
  assert.deepEqual(worker.running, ["a/0"]);
});

test("the holder of an unshared subscription asks every two seconds, and sooner after a run has ended", async (t) => {
  const worker = new Worker(t, { concurrency: 3 });
  await worker.submit(...backlog("a", 2));
  await worker.advance(1000);
  worker.requests.length = 0;
  await worker.advance(20_000);
  assert.equal(worker.requests.length, 10);
  await worker.finish("a/1");
  await worker.advance(500);
  assert.equal(worker.requests.length, 12);
});

for (const onRequest of [failAtOnce, failAtTimeout]) {
  test(`a run is aborted just before its lease expires, and is repeated uncounted (${onRequest.name})`, async (t) => {
    const worker = new Worker(t, { concurrency: 1 });
    await worker.submit(...backlog("a", 1));
    worker.onRequest = onRequest;
    await worker.advance(LEASE_MS - 2000);
    assert.deepEqual(worker.running, ["a/0"]);
    await worker.advance(1500);
    assert.deepEqual(worker.running, []);
    worker.expire();
    worker.onRequest = () => {};
    await worker.advance(10_000);
    assert.deepEqual([worker.running, worker.acks.get("a/0").checkpoint.failures], [["a/0"], 0]);
  });
}

test("a stream of a lost lease is not taken again while its handler runs", async (t) => {
  const worker = new Worker(t, { concurrency: 2 });
  worker.onStart = () => {};
  await worker.submit(...backlog("a", 1));
  worker.expire();
  await worker.advance(LEASE_MS, LEASE_MS);
  await worker.advance(5000);
  assert.equal(worker.held.size, 0);
  await worker.finish("a/0");
  assert.deepEqual([worker.running, worker.acks.get("a/0").offset], [[], "1"]);
});

test("a stop returns the streams of a response that arrives later", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  worker.onRequest = () => new Promise((resolve) => setTimeout(resolve, 300));
  await worker.submit(...backlog("a", 1));
  worker.pool.stop();
  const heldAtEnd = worker.pool.close().then(() => [worker.requests.length, worker.held.size]);
  await worker.advance(1000);
  assert.deepEqual([await heldAtEnd, worker.running], [[2, 0], []]);
});

test("a stop gives up on its lease after five seconds of an outage", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  await worker.submit(...backlog("a", 1));
  worker.onRequest = failAtOnce;
  worker.pool.stop();
  const onClosed = t.mock.fn();
  worker.pool.close().then(onClosed);
  await worker.advance(6000);
  assert.deepEqual([onClosed.mock.callCount(), worker.warnings.at(-1)], [1, "worker lost its lease"]);
});

for (const readsSignal of [true, false]) {
  const handler = `a handler that ${readsSignal ? "has" : "has not"} read the signal`;

  test(`after a stop, the return of ${handler} ${readsSignal ? "is an interruption" : "is a success"}`, async (t) => {
    const worker = new Worker(t, { concurrency: 1 });
    worker.onStart = (work) => readsSignal && work.signal;
    await worker.submit(...backlog("a", 1));
    worker.pool.stop();
    await worker.advance(5000);
    await worker.finish("a/0");
    const { offset, checkpoint } = worker.acks.get("a/0");
    assert.deepEqual([offset, checkpoint.running, checkpoint.failures], readsSignal ? ["0", true, 0] : ["1", false, 0]);
  });

  test(`after a timeout, the return of ${handler} ${readsSignal ? "is a failure" : "is a success"}`, async (t) => {
    const worker = new Worker(t, { concurrency: 1, timeoutMs: 1000 });
    worker.onStart = (work) => readsSignal && work.signal;
    await worker.submit(...backlog("a", 1));
    await worker.advance(5000);
    await worker.finish("a/0");
    const { offset, checkpoint } = worker.acks.get("a/0");
    assert.equal(offset, readsSignal ? "0" : "1");
    assert.match(checkpoint.error, readsSignal ? /exceeded timeoutMs \(1000\); raise it/ : /^$/);
  });
}

for (const [timeoutMs, freedAtMs] of [
  [1000, 61_000],
  [100_000, 200_000],
]) {
  test(`with a timeout of ${timeoutMs} ms, a hung handler loses its slot after ${freedAtMs} ms`, async (t) => {
    const worker = new Worker(t, { concurrency: 1, timeoutMs });
    worker.onStart = () => {};
    await worker.submit(...backlog("a", 2));
    await worker.advance(freedAtMs - 1000, 500);
    assert.deepEqual(worker.running, ["a/0"]);
    await worker.advance(2000, 500);
    assert.deepEqual(worker.running, ["a/0", "a/1"]);
    assert.match(worker.acks.get("a/0").checkpoint.error, /had not ended/);
  });
}

for (const [name, onWarning] of Object.entries({ throws: failAtOnce, rejects: async () => failAtOnce() })) {
  test(`the work continues if onWarning ${name}`, async (t) => {
    const logged = t.mock.method(console, "error", () => {});
    const worker = new Worker(t, { concurrency: 1, onWarning });
    worker.onStart = (work) => assert.equal(work.path, "a/1");
    await worker.submit(...backlog("a", 2));
    assert.deepEqual([[...worker.held.keys()], logged.mock.callCount()], [["a/1"], 1]);
  });
}
