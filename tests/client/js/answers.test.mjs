// The protected official server helpers against a real node. Faults are injected through the `fetch` option.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { toDurableStreamResponse } from "@durable-streams/aisdk-transport";
import { toDurableChatSessionResponse } from "@durable-streams/tanstack-ai-transport";
import {
  Cluster,
  createSubscription,
  mint,
  protectAnswer,
  protectChatRun,
  stopAnswer,
  stopChatRun,
  tenantPrefix,
} from "durable-streams-cluster/server";
import { eventually } from "./eventually.mjs";
import { fetchWithoutStreamId } from "./hidden_stream_id.mjs";

const [url, signingKey] = process.argv.slice(2);
const cluster = new Cluster({ url, signingKey });
const QUESTION = { id: "q", role: "user", parts: [{ type: "text", content: "Hi" }] };

/** For the tests of expiry. The others have a long lease, so that a stall of the machine cannot fail an answer. */
const SHORT_LEASE = { leaseSeconds: 6 };

const FORMATS = {
  "AI SDK": {
    start: { type: "start" },
    delta: { type: "text-delta", id: "t", delta: "Hello" },
    finish: { type: "finish" },
    error: { type: "error", errorText: "The answer was interrupted." },
    stopped: { type: "abort" },
    echoCount: 0,
    stop: stopAnswer,
    async answer(backend, path, generate, { leaseSeconds = 60, waitUntil } = {}) {
      const safe = await protectAnswer(backend, path, generate, { leaseSeconds });
      return toDurableStreamResponse({ ...safe, ...(waitUntil ? { waitUntil } : { mode: "await" }) });
    },
  },
  "TanStack AI": {
    start: { type: "RUN_STARTED", runId: "r" },
    delta: { type: "TEXT_MESSAGE_CONTENT", messageId: "a", delta: "Hello" },
    finish: { type: "RUN_FINISHED", runId: "r" },
    error: { type: "RUN_ERROR", message: "The answer was interrupted." },
    stopped: {
      type: "RUN_FINISHED",
      runId: "r",
      finishReason: "stop",
      outcome: { type: "cancelled" },
      metadata: { tanstack: { stopReason: "aborted" } },
    },
    echoCount: 3,
    stop: stopChatRun,
    async answer(backend, path, generate, { leaseSeconds = 60, waitUntil } = {}) {
      const safe = await protectChatRun(backend, path, generate, { leaseSeconds });
      return toDurableChatSessionResponse({
        ...safe,
        newMessages: [QUESTION],
        ...(waitUntil ? { waitUntil } : { mode: "await" }),
      });
    },
  },
};

const newPath = (tenant = "ann") => `${tenantPrefix(tenant)}chats/${crypto.randomUUID()}`;
const connectThrough = (fetch) => new Cluster({ url, signingKey, fetch });

function signalOnce() {
  let notify;
  const promise = new Promise((resolve) => (notify = resolve));
  return { promise, notify };
}

async function recreate(path) {
  await cluster.request("DELETE", path);
  await cluster.request("PUT", path, { body: "[]" });
}

/** Return a `fetch` that answers its first HEAD with 404, as if the stream or a proxy's route were briefly missing. */
function failFirstHead() {
  let hasFailed = false;
  return async (target, init) => {
    if (hasFailed || init.method !== "HEAD") return fetch(target, init);
    hasFailed = true;
    return new Response(null, { status: 404 });
  };
}

/** Return a stream's messages as soon as there are at least `count`. */
async function read(path, count = 1) {
  const messages = [];
  for (let offset = "-1"; messages.length < count;) {
    const page = await cluster.request("GET", path, { query: { offset, live: "long-poll" } });
    if (page.status === 200) messages.push(...(await page.json()));
    if (page.headers.has("stream-closed")) break;
    offset = page.headers.get("stream-next-offset");
  }
  return messages;
}

for (const [name, { start, delta, finish, error, stopped, echoCount, stop, answer }] of Object.entries(FORMATS)) {
  const readAnswer = async (path, count = 1) => (await read(path, echoCount + count)).slice(echoCount);

  async function* complete() {
    yield* [start, delta, finish];
  }

  /** Start an answer whose model falls silent and ignores its signal. */
  async function startSilentAnswer(backend, path, options) {
    const cancelled = signalOnce();
    async function* generate(signal) {
      signal.addEventListener("abort", cancelled.notify);
      yield start;
      await new Promise(() => {});
    }
    let writing;
    await answer(backend, path, generate, { ...options, waitUntil: (task) => (writing = task) });
    await readAnswer(path);
    return { ended: Promise.all([cancelled.promise, writing]) };
  }

  describe(name, { concurrency: true }, () => {
    const FAULTS = {
      "a broken connection": () => Promise.reject(new TypeError("fetch failed")),
      "a 502 page": () => new Response("<html>", { status: 502 }),
    };
    for (const [fault, respond] of Object.entries(FAULTS)) {
      it(`stores each chunk once if every request first ends in ${fault}`, async () => {
        const path = newPath();
        let requestCount = 0;
        const backend = connectThrough(async (...request) => {
          const response = await fetch(...request);
          return requestCount++ % 2 === 0 ? respond() : response;
        });
        await answer(backend, path, complete);
        assert.deepEqual(await readAnswer(path), [start, delta, finish]);
      });
    }

    it("keeps its lease while Retry-After outlasts it", async () => {
      const path = newPath();
      let isLimited = true;
      const backend = connectThrough(async (target, init) => {
        if (init.method !== "POST" || !isLimited) return fetch(target, init);
        isLimited = false;
        return new Response(null, { status: 429, headers: { "Retry-After": "8" } });
      });
      await answer(backend, path, complete, SHORT_LEASE);
      assert.deepEqual(await readAnswer(path), [start, delta, finish]);
    });

    it("ends with an error that hides the model's exception", async () => {
      const path = newPath();
      async function* fail() {
        yield* [start, delta, finish];
        throw new Error("secret");
      }
      await assert.rejects(answer(cluster, path, fail), /secret/);
      assert.deepEqual(await readAnswer(path), [start, delta, error]);
    });

    it("ends with an error if a chunk exceeds the quota", async () => {
      const path = newPath("small");
      async function* overflow() {
        yield* [start, { ...delta, delta: "x".repeat(100_000) }, finish];
      }
      await assert.rejects(answer(cluster, path, overflow), { code: "quota_exceeded" });
      assert.deepEqual(await readAnswer(path, 2), [start, error]);
    });

    it("ends with an error if the cluster also rejects the error", async () => {
      const path = newPath();
      const backend = connectThrough(async (target, init) => {
        const isRejected = init.method === "POST" && /Hello|interrupted/.test(init.body);
        return isRejected ? new Response(null, { status: 413 }) : fetch(target, init);
      });
      await assert.rejects(answer(backend, path, complete, SHORT_LEASE), { status: 413 });
      assert.deepEqual(await readAnswer(path, 2), [start, error]);
    });

    it("ends with an error and cancels the model if the backend loses its lease", async () => {
      const path = newPath();
      let isCutOff = false;
      const backend = connectThrough((...request) => (isCutOff ? Promise.reject(new Error()) : fetch(...request)));
      const { ended } = await startSilentAnswer(backend, path, SHORT_LEASE);
      isCutOff = true;
      await readAnswer(path, 2);
      isCutOff = false;
      await ended;
      await stop(cluster, path);
      assert.deepEqual(await readAnswer(path), [start, error]);
    });

    it("cancels a silent model after a stop from another process", async () => {
      const path = newPath();
      const { ended } = await startSilentAnswer(connectThrough(fetch), path);
      await Promise.all([stop(cluster, path), stop(cluster, path)]);
      await ended;
      assert.deepEqual(await readAnswer(path), [start, stopped]);
    });

    it("ignores a stop before and after the answer", async () => {
      const path = newPath();
      await stop(cluster, path);
      await answer(cluster, path, complete);
      await stop(cluster, path);
      assert.deepEqual(await readAnswer(path), [start, delta, finish]);
    });

    it("cancels the model when its tenant is deleted", async () => {
      const { ended } = await startSilentAnswer(cluster, newPath(name));
      await cluster.deleteTenant(name);
      await ended;
    });

    const LATE_STEPS = {
      "sends a chunk": () => [{ ...delta, delta: "Old" }],
      finishes: () => [finish],
      fails: () => assert.fail("the model has failed"),
    };
    for (const [step, takeStep] of Object.entries(LATE_STEPS)) {
      it(`keeps a new answer exact if a deleted answer with its path ${step}`, async () => {
        const path = newPath();
        const replaced = signalOnce();
        async function* generateOld() {
          yield start;
          await replaced.promise;
          yield* takeStep();
        }
        // The deleted run gets the higher epoch, so that the new run does not fence it.
        if (name === "TanStack AI") {
          const headers = { "Producer-Id": "answer", "Producer-Epoch": String(2 ** 40), "Producer-Seq": "0" };
          await cluster.request("PUT", path, { body: "[]" });
          await cluster.request("POST", path, { headers, body: "{}" });
        }
        let oldAnswer;
        await answer(cluster, path, generateOld, { waitUntil: (task) => (oldAnswer = task) });
        await readAnswer(path, name === "TanStack AI" ? 2 : 1);
        await cluster.request("DELETE", path);
        await answer(cluster, path, async function* () {
          yield start;
          await readAnswer(path);
          replaced.notify();
          await oldAnswer;
          yield* [delta, finish];
        });
        assert.deepEqual(await readAnswer(path), [start, delta, finish]);
      });
    }

    it("never mixes two answers with one path", async () => {
      const path = newPath();
      const { ended } = await startSilentAnswer(cluster, path);
      if (name === "AI SDK") {
        await assert.rejects(answer(cluster, path, complete), { code: "config_mismatch" });
        await stop(cluster, path);
      } else {
        await answer(cluster, path, complete);
        const events = await readAnswer(path);
        events.splice(2, echoCount);
        assert.deepEqual(events, [start, stopped, start, delta, finish]);
      }
      await ended;
    });
  });
}

describe("unfinished tool calls of an AI SDK answer", { concurrency: true }, () => {
  const { answer, error, stopped } = FORMATS["AI SDK"];
  const call = (toolCallId) => ({ type: "tool-input-available", toolCallId, toolName: "search", input: {} });
  const result = { type: "tool-output-available", toolCallId: "done", output: 1 };
  const interrupted = { type: "tool-output-error", toolCallId: "open", errorText: "The tool call was interrupted." };
  const approval = { type: "tool-approval-request", toolCallId: "asked", approvalId: "a" };
  const marker = { type: "data-interrupted", data: {} };
  const reasoning = { type: "reasoning-start", id: "r" };
  const chunks = [reasoning, call("done"), call("open"), call("asked"), approval, result];

  /** Store the chunks and one more append, which follows the last update of the final message. */
  async function* callTools(path) {
    yield* chunks;
    await read(path, chunks.length);
    yield { type: "data-marker" };
    await read(path, chunks.length + 1);
  }
  const readEnding = async (path) => (await read(path, Number.POSITIVE_INFINITY)).slice(chunks.length + 1);

  it("end with an error after a stop", async () => {
    const path = newPath();
    await answer(cluster, path, async function* () {
      yield* callTools(path);
      await stopAnswer(cluster, path);
    });
    assert.deepEqual(await readEnding(path), [marker, interrupted, stopped]);
  });

  it("end with an error after an exception", async () => {
    const path = newPath();
    async function* generate() {
      yield* callTools(path);
      throw new Error("secret");
    }
    await assert.rejects(answer(cluster, path, generate), /secret/);
    assert.deepEqual(await readEnding(path), [marker, interrupted, error]);
  });

  for (const last of [error, stopped]) {
    it(`end with an error before the source's own ${last.type} chunk`, async () => {
      const path = newPath();
      await answer(cluster, path, async function* () {
        yield* callTools(path);
        yield last;
      });
      assert.deepEqual(await readEnding(path), [marker, interrupted, last]);
    });
  }

  it("end with an error after the lease has expired", async () => {
    const path = newPath();
    let isCutOff = false;
    const backend = connectThrough((...request) => (isCutOff ? Promise.reject(new Error()) : fetch(...request)));
    async function* generate() {
      yield* callTools(path);
      isCutOff = true;
      await readEnding(path);
      isCutOff = false;
    }
    await assert.rejects(answer(backend, path, generate, SHORT_LEASE), { code: "lease_expired" });
    assert.deepEqual(await readEnding(path), [marker, interrupted, error]);
  });

  it("include a call that is stored while the stop is in flight", async () => {
    const path = newPath();
    await cluster.request("PUT", path, { body: "[]" });
    const lateChunks = [call("open")];
    const stopper = connectThrough(async (target, init) => {
      const late = init.method === "POST" && lateChunks.pop();
      if (late) await cluster.request("POST", path, { body: JSON.stringify(late) });
      return fetch(target, init);
    });
    await stopAnswer(stopper, path);
    assert.deepEqual(await read(path), [call("open"), interrupted, stopped]);
  });

  it("do not let a fast writer starve a stop", async () => {
    const path = newPath();
    await cluster.request("PUT", path, { body: "[]" });
    const stopper = connectThrough(async (target, init) => {
      if (init.method === "POST") await cluster.request("POST", path, { body: "{}" });
      return fetch(target, init);
    });
    await stopAnswer(stopper, path);
    assert.deepEqual((await read(path)).at(-1), stopped);
  });
});

for (const protect of [protectAnswer, protectChatRun]) {
  it(`${protect.name} gives its stream a TTL`, async () => {
    const path = newPath();
    await assert.rejects(protect(cluster, path, assert.fail, { ttlSeconds: 0.5 }), /ttlSeconds must be/);
    await protect(cluster, path, assert.fail, { ttlSeconds: 600 });
    assert.equal((await cluster.request("HEAD", path)).headers.get("stream-ttl"), "600");
  });
}

it("lets the official AI SDK helper report the final offset", async () => {
  const path = newPath();
  const response = await FORMATS["AI SDK"].answer(cluster, path, async function* () {
    yield { type: "finish" };
  });
  const head = await cluster.request("HEAD", path);
  assert.equal((await response.json()).finalOffset, head.headers.get("stream-next-offset"));
});

it("lets the official AI SDK helper succeed after a stop", async () => {
  const path = newPath();
  await FORMATS["AI SDK"].answer(cluster, path, async function* () {
    await stopAnswer(cluster, path);
    yield { type: "start" };
  });
  assert.deepEqual(await read(path), [{ type: "abort" }]);
});

it("keeps the first chunk of a deleted AI SDK answer out of the next one", async () => {
  const path = newPath();
  const chunks = async function* (id) {
    yield { type: "start", id };
  };
  const deleted = await protectAnswer(cluster, path, () => chunks("old"));
  await cluster.request("DELETE", path);
  const next = await protectAnswer(cluster, path, () => chunks("new"));
  await assert.rejects(toDurableStreamResponse({ ...deleted, mode: "await" }), { code: "deleted" });
  await toDurableStreamResponse({ ...next, mode: "await" });
  assert.deepEqual(await read(path), [{ type: "start", id: "new" }]);
});

it("keeps a deleted AI SDK answer out of the next stream if a proxy turns HEAD into GET", async () => {
  const path = newPath();
  const backend = connectThrough((target, init) => {
    const method = init.method === "HEAD" ? "GET" : init.method;
    return fetch(target, { ...init, method });
  });
  const deleted = await protectAnswer(
    backend,
    path,
    async function* () {
      await recreate(path);
      yield { type: "start" };
    },
    { leaseSeconds: 60 },
  );
  // The outcome depends on whether a heartbeat precedes the append.
  await deleted.source.next().catch((error) => assert.equal(error.name, "ClusterError"));
  assert.deepEqual(await (await cluster.request("GET", path)).json(), []);
});

it("keeps the first event of a deleted TanStack AI run out of the next chat", async () => {
  const path = newPath();
  const deleted = await protectChatRun(cluster, path, async function* () {
    yield FORMATS["TanStack AI"].start;
  });
  await recreate(path);
  // The run ends without an error if a heartbeat precedes its append.
  await deleted.responseStream.next().catch((error) => assert.equal(error.code, "not_found"));
  assert.deepEqual(await (await cluster.request("GET", path)).json(), []);
});

it("binds a TanStack AI run to its stream even if the first HEAD finds none", async () => {
  const path = newPath();
  const backend = connectThrough(failFirstHead());
  const deleted = await protectChatRun(backend, path, async function* () {
    yield FORMATS["TanStack AI"].start;
  });
  await recreate(path);
  // The outcome depends on whether a heartbeat precedes the append.
  await deleted.responseStream.next().catch((error) => assert.equal(error.code, "not_found"));
  assert.deepEqual(await (await cluster.request("GET", path)).json(), []);
});

it("does not mistake a proxy's 404 for a missing chat when it stops a TanStack AI run", async () => {
  const path = newPath();
  await stopChatRun(cluster, path);
  await protectChatRun(cluster, path, async function* () {}, { leaseSeconds: 60 });
  const misrouted = connectThrough(async () => new Response(null, { status: 404 }));
  await assert.rejects(stopChatRun(misrouted, path), { code: "http_error" });
  await stopChatRun(connectThrough(failFirstHead()), path);
  const [event] = await (await cluster.request("GET", path)).json();
  assert.equal(event.type, "RUN_FINISHED");
});

it("refuses to start or stop a TanStack AI run if a proxy hides Stream-Id", async () => {
  const path = newPath();
  const backend = connectThrough(fetchWithoutStreamId);
  const refusal = { name: "ClusterError", isTemporary: false, message: /lacks the Stream-Id header/ };
  async function* generate() {}
  await protectChatRun(cluster, path, generate, { leaseSeconds: 60 });
  await assert.rejects(protectChatRun(backend, path, generate), refusal);
  await assert.rejects(stopChatRun(backend, path), refusal);
  assert.deepEqual(await (await cluster.request("GET", path)).json(), []);
});

it("ends a silent TanStack AI run without an error if its chat is deleted and created again", async () => {
  const path = newPath();
  const deleted = await protectChatRun(cluster, path, async function* (signal) {
    await new Promise((resolve) => signal.addEventListener("abort", resolve));
    yield FORMATS["TanStack AI"].finish;
  });
  await recreate(path);
  assert.equal((await deleted.responseStream.next()).done, true);
});

for (const [name, protect] of Object.entries({ "AI SDK": protectAnswer, "TanStack AI": protectChatRun })) {
  it(`keeps the stop of a deleted ${name} answer out of the next stream`, async () => {
    const path = newPath();
    await protect(cluster, path, async function* () {}, { leaseSeconds: 60 });
    await cluster.request("POST", path, { body: JSON.stringify(FORMATS[name].start) });
    const backend = connectThrough(async (target, init) => {
      if (init.method === "POST") await recreate(path);
      return fetch(target, init);
    });
    await FORMATS[name].stop(backend, path).catch((error) => assert.equal(error.code, "offset_gone"));
    assert.deepEqual(await (await cluster.request("GET", path)).json(), []);
  });
}

it("creates a subscription whose wake stream has a TTL", async () => {
  await cluster.request("PUT", "wakes/expiring", { headers: { "Stream-TTL": "600" }, body: "[]" });
  await createSubscription(cluster, "expiring", { pattern: "jobs/*" });
});

describe("Cluster", () => {
  it("mints no token that would share the backend's identity and outlast a logout", async () => {
    await assert.rejects(mint(signingKey, { read: "a", subject: "durable-streams-backend" }), /reserved/);
  });

  it("deletes a tenant with several pages of streams and a Yjs document, and no other tenant", async () => {
    const kept = newPath("al");
    const document = new URL("/v1/yjs/tenants/docs/alice/plan", url);
    const paths = Array.from({ length: 101 }, () => newPath("alice"));
    await Promise.all([kept, document, ...paths].map((path) => cluster.request("PUT", path)));
    await cluster.deleteTenant("alice");
    const listing = await cluster.request("GET", "", { query: { prefix: "tenants/al" } });
    assert.deepEqual(
      (await listing.json()).streams.map((stream) => stream.path),
      [kept],
    );
    await assert.rejects(cluster.request("GET", document), { status: 404 });
  });

  it("rejects a user's old token after a logout, and accepts a new one", async () => {
    const grants = { list: "tenants/bob/", subject: "bob" };
    const list = (token) => new Cluster({ url, token }).request("GET", "", { query: { prefix: grants.list } });
    const oldToken = await mint(signingKey, grants);
    await cluster.logout("bob");
    await list(await mint(signingKey, grants));
    await eventually(() => assert.rejects(list(oldToken), { status: 401 }));
  });

  it("rejects a path that would leave its tenant", () => {
    assert.throws(() => cluster.urlOf("tenants/ann/../bob/chat"), /invalid stream path/);
  });
});

it("protectChatRun gives the model a prompt without the reasoning of a stopped answer", async () => {
  const text = { type: "text", content: "An" };
  const parts = [{ type: "thinking", content: "Hm", signature: "s" }, text];
  const stopped = { id: "a", role: "assistant", parts, metadata: FORMATS["TanStack AI"].stopped.metadata };
  let received;
  async function* generate(_signal, prompt) {
    received = prompt;
    yield FORMATS["TanStack AI"].finish;
  }
  const safe = await protectChatRun(cluster, newPath(), generate, { messages: [stopped, QUESTION], leaseSeconds: 60 });
  await toDurableChatSessionResponse({ ...safe, mode: "await" });
  assert.deepEqual(received, [{ ...stopped, parts: [text], metadata: { tanstack: {} } }, QUESTION]);
});

it("protectChatRun stores no placeholder of the prompt from the snapshot that precedes an approval", async () => {
  const messages = [
    { ...QUESTION, id: "q1" },
    { ...QUESTION, id: "q2" },
    { id: "failed", role: "assistant", parts: [] },
    { ...QUESTION, id: "q3" },
    { id: "literal", role: "assistant", parts: [{ type: "text", content: "(No reply.)" }] },
    { ...QUESTION, id: "q4" },
  ];
  async function* generate(_signal, prompt) {
    const snapshot = prompt.map(({ id, role, parts }) => ({ id, role, content: parts[0].content }));
    yield { type: "MESSAGES_SNAPSHOT", messages: snapshot };
    yield FORMATS["TanStack AI"].finish;
  }
  const path = newPath();
  const safe = await protectChatRun(cluster, path, generate, { messages, leaseSeconds: 60 });
  await toDurableChatSessionResponse({ ...safe, mode: "await" });
  const snapshots = (await read(path)).filter(({ type }) => type === "MESSAGES_SNAPSHOT");
  const summaries = snapshots[1].messages.map(({ id, content }) => `${id}:${content ?? ""}`);
  assert.deepEqual(summaries, ["q1:Hi", "q2:Hi", "failed:", "q3:Hi", "literal:(No reply.)", "q4:Hi"]);
});
