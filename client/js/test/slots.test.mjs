// The rules by which claims share a worker's slots, with a fake cluster and in virtual time.
import assert from "node:assert/strict";
import { test } from "node:test";
import { ClusterError } from "../server/cluster.js";
import { Append } from "../server/subscriptions/appends.js";
import { Claim } from "../server/subscriptions/claim.js";
import { resolveOptions } from "../server/subscriptions/options.js";
import { OwnerRotation } from "../server/subscriptions/owner-rotation.js";
import { SlotAllocator } from "../server/subscriptions/slots.js";

const WORKER_LOST = "WorkerLost: the worker crashed, hung or was disconnected during the attempt";
const LEASE_MS = 30_000;
const encode = (value) => new TextEncoder().encode(JSON.stringify(value));
const HEADERS = { "content-type": "application/json", "stream-next-offset": "1" };
const settle = () => new Promise(setImmediate);

/** Return the append of a stream. It has 20 messages if the path ends in "batch", and otherwise one. */
function read(path) {
  return encode(path.endsWith("batch") ? Array(20).fill(1) : [1]);
}

/** A stream with one append. */
function pending(path, checkpoint) {
  return { path, acked_offset: "0", tail_offset: "1", checkpoint };
}

function backlog(id, count) {
  return Array.from({ length: count }, (_, number) => pending(`${id}/${number}`));
}

/** A stream whose worker was lost during an attempt. */
function lost(path, failures = 0, error = "") {
  return pending(path, { checksum: new Append(HEADERS, read(path)).checksum, running: true, failures, error });
}

function failAtOnce() {
  throw new ClusterError("overloaded", { status: 503, code: "unavailable" });
}

function failAtTimeout(_, { attemptTimeoutMs }) {
  return new Promise((_, reject) => setTimeout(reject, attemptTimeoutMs));
}

/** A worker whose runs last until the test finishes them. */
class Worker {
  #timers;
  #options;
  #slots;
  #finishers = new Map();
  #nowMs = 0;
  rotation = new OwnerRotation();
  unclaimed = new Set();
  reserved = [];
  released = [];
  deadLetters = [];
  reviewCount = 0;
  /** Receives the body and the options of each acknowledgement, and can delay or fail it. */
  onAck = () => {};

  constructor(t, options) {
    t.mock.timers.enable({ apis: ["setTimeout"] });
    t.mock.method(performance, "now", () => this.#nowMs);
    this.#timers = t.mock.timers;
    this.#options = resolveOptions(() => {}, { onWarning() {}, ...options });
    const startClaim = (id) => {
      this.unclaimed.delete(id);
      this.reserved.push(id);
    };
    this.#slots = new SlotAllocator(options.concurrency, this.rotation, { list: () => this.unclaimed, startClaim });
  }

  get running() {
    return [...this.#finishers.keys()];
  }

  async announce(...ids) {
    for (const id of ids) this.unclaimed.add(id);
    this.#slots.allocate();
    await settle();
  }

  async hold(subscription, streams) {
    const cluster = {
      urlOf: (path) => `http://localhost/${path}`,
      send: (method, path, options) => this.#send(subscription, method, path, options),
      request: async (method, path) => method === "POST" && this.deadLetters.push(path),
    };
    const handler = (work) => this.#handle(work);
    const worker = { cluster, subscription, handler, options: this.#options, unsent: new Map() };
    const repeatClaim = async () => {
      this.reviewCount++;
      throw new Error("no response");
    };
    new Claim(worker, { streams, lease_ttl_ms: LEASE_MS }).run(this.#slots, { repeatClaim }).catch(() => {});
    await settle();
  }

  async finish(path) {
    this.#finishers.get(path)();
    await settle();
  }

  async advance(durationMs) {
    for (let elapsedMs = 0; elapsedMs < durationMs; elapsedMs += 100) {
      this.#nowMs += 100;
      this.#timers.tick(100);
      await settle();
    }
  }

  #handle({ path, signal }) {
    return new Promise((resolve) => {
      this.#finishers.set(path, resolve);
      signal.addEventListener("abort", resolve);
    }).then(() => this.#finishers.delete(path));
  }

  async #send(subscription, method, path, options) {
    if (method !== "POST") return { headers: HEADERS, body: read(path) };
    const body = JSON.parse(options.body);
    await this.onAck(body, options);
    if (body.done) this.released.push(subscription);
    return { body: encode({ next_wake: false }) };
  }
}

test("claims and reservations share the slots", async (t) => {
  const worker = new Worker(t, { concurrency: 3 });
  await worker.hold("a", backlog("a", 1));
  await worker.announce("b", "c", "d");
  assert.deepEqual(worker.reserved, ["b", "c"]);
  await worker.hold("b", backlog("b", 5));
  assert.deepEqual(worker.running, ["a/0", "b/0"]);
});

test("a reserved slot goes to its claim", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  await worker.announce("a", "b");
  await worker.hold("a", backlog("a", 1));
  assert.deepEqual([worker.running, worker.reserved], [["a/0"], ["a"]]);
});

test("a freed slot goes to the subscription that was served longest ago, and the idle claim is released", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  await worker.hold("a", backlog("a", 5));
  await worker.announce("b");
  await worker.finish("a/0");
  assert.deepEqual([worker.running, worker.reserved, worker.released], [[], ["b"], ["a"]]);
});

test("an owner gains nothing from having many subscriptions", async (t) => {
  const worker = new Worker(t, { concurrency: 2 });
  worker.rotation.update(["a1", "a2", "b1"].map((id) => ({ id, owner: id[0] })));
  await worker.announce("a1", "a2", "b1");
  assert.deepEqual(worker.reserved, ["a1", "b1"]);
});

/** Return a worker with four slots, and two runs of each of the backlogs "a" and "b". The newer one is "b". */
async function holdTwoBacklogs(t) {
  const worker = new Worker(t, { concurrency: 4 });
  await worker.hold("other", backlog("other", 2));
  await worker.hold("a", backlog("a", 50));
  await worker.finish("other/0");
  await worker.finish("other/1");
  assert.deepEqual(worker.running, ["a/0", "a/1", "a/2", "a/3"]);
  await worker.announce("b");
  await worker.finish("a/0");
  await worker.hold("b", backlog("b", 50));
  await worker.finish("a/1");
  assert.deepEqual(worker.running, ["a/2", "a/3", "b/0", "b/1"]);
  return worker;
}

test("all backlogs but the newest drain", async (t) => {
  const worker = await holdTwoBacklogs(t);
  await worker.finish("a/2");
  await worker.finish("a/3");
  assert.deepEqual(worker.running, ["b/0", "b/1", "b/2", "b/3"]);
  assert.deepEqual(worker.released, ["other", "a"]);
});

test("a long run does not stall the rest of its backlog", async (t) => {
  const worker = await holdTwoBacklogs(t);
  for (let count = 0; count < 20; count++) await worker.finish(worker.running[1]);
  assert.ok(worker.running.slice(1).every((path) => path.startsWith("a/")));
});

test("the messages of a lost worker run first and concurrently", async (t) => {
  const worker = new Worker(t, { concurrency: 2 });
  await worker.hold("b", backlog("b", 1));
  await worker.hold("a", [pending("a/new"), lost("a/0"), lost("a/1"), lost("a/2")]);
  await worker.announce("c");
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
    await worker.hold("b", backlog("b", 1));
    await worker.hold("a", [lost("a/0", failures, error)]);
    if (outcome === "never") {
      await worker.finish("b/0");
      while (worker.deadLetters.length === 0 && !worker.running.includes("a/0")) await settle();
      assert.deepEqual(worker.deadLetters, ["a/0.dead-letters/a"]);
    } else if (outcome === "with others") {
      assert.deepEqual(worker.running, ["b/0", "a/0"]);
    } else {
      await worker.announce("c");
      assert.deepEqual([worker.running, worker.reserved], [["b/0"], []]);
      await worker.finish("b/0");
      assert.deepEqual([worker.running, worker.reserved], [["a/0"], []]);
      await worker.finish("a/0");
      assert.deepEqual(worker.reserved, ["c"]);
    }
  });
}

test("a message that must run alone precedes the other lost messages", async (t) => {
  const worker = new Worker(t, { concurrency: 2, maxAttempts: 1 });
  await worker.hold("a", [lost("a/0"), lost("a/alone", 1, WORKER_LOST)]);
  assert.deepEqual(worker.running, ["a/alone"]);
});

test("the message after one that has run alone runs with others", async (t) => {
  const worker = new Worker(t, { concurrency: 2, maxAttempts: 1 });
  await worker.hold("a", [lost("a/batch", 1, WORKER_LOST), pending("a/0")]);
  await worker.finish("a/batch");
  assert.deepEqual(worker.running, ["a/0", "a/batch"]);
});

test("a turn ends when its handler has used a quarter of a second", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  await worker.hold("a", [pending("a/batch"), pending("a/0")]);
  await worker.advance(300);
  await worker.finish("a/batch");
  assert.deepEqual(worker.running, ["a/0"]);
});

test("a turn has 16 messages even if the server is slow", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  worker.onAck = () => new Promise((resolve) => setTimeout(resolve, 300));
  await worker.hold("a", [pending("a/batch"), pending("a/0")]);
  for (let count = 0; count < 16; count++) {
    await worker.advance(300);
    assert.deepEqual(worker.running, ["a/batch"]);
    await worker.finish("a/batch");
  }
  await worker.advance(600);
  assert.deepEqual(worker.running, ["a/0"]);
});

test("a claim that gets no slot is released at once", async (t) => {
  const worker = new Worker(t, { concurrency: 2, maxAttempts: 1 });
  await worker.hold("a", [lost("a/0", 1, WORKER_LOST)]);
  await worker.hold("b", backlog("b", 1));
  assert.deepEqual([worker.running, worker.released], [["a/0"], ["b"]]);
});

test("a failed request cancels no other run", async (t) => {
  const worker = new Worker(t, { concurrency: 3 });
  await worker.hold("a", backlog("a", 2));
  worker.onAck = failAtOnce;
  await worker.finish("a/1");
  await worker.advance(LEASE_MS / 2);
  assert.deepEqual(worker.running, ["a/0"]);
});

test("the claim of a long run is repeated every two seconds, and sooner after a turn has ended", async (t) => {
  const worker = new Worker(t, { concurrency: 2 });
  await worker.hold("a", backlog("a", 2));
  await worker.advance(10_000);
  worker.reviewCount = 0;
  await worker.advance(20_000);
  assert.equal(worker.reviewCount, 10);
  await worker.finish("a/1");
  await worker.advance(500);
  assert.equal(worker.reviewCount, 11);
});

test("an isolated worker aborts its run when the lease expires", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  await worker.hold("a", backlog("a", 1));
  worker.onAck = failAtTimeout;
  await worker.advance(LEASE_MS - 100);
  assert.deepEqual(worker.running, ["a/0"]);
  await worker.advance(100);
  assert.deepEqual(worker.running, []);
});

test("a worker aborts its run if the lease would expire before the next heartbeat", async (t) => {
  const worker = new Worker(t, { concurrency: 1 });
  await worker.hold("a", backlog("a", 1));
  worker.onAck = () => new Promise((resolve) => setTimeout(resolve, 300)).then(failAtOnce);
  await worker.advance(LEASE_MS - 1000);
  assert.deepEqual(worker.running, ["a/0"]);
  await worker.advance(1000);
  assert.deepEqual(worker.running, []);
});
