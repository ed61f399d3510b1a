// `createChatHandler` against a real node. tests/interop/test_ai_sdk.py checks the rules that pages depend on.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { syncChatList } from "durable-streams-cluster/ai-sdk";
import { Cluster, tenantPrefix } from "durable-streams-cluster/server";
import { createChatHandler } from "durable-streams-cluster/server/ai-sdk";
import { eventually } from "./eventually.mjs";

const [url, signingKey] = process.argv.slice(2);
const cluster = new Cluster({ url, signingKey });
const textOf = (message) => message.parts.map((part) => part.text ?? "").join("");
const question = (text) => ({ id: crypto.randomUUID(), role: "user", parts: [{ type: "text", text }] });

function createGate() {
  let open;
  const opened = new Promise((resolve) => (open = resolve));
  return { open, opened };
}

/** Return a `generate` that yields the deltas. At a promise among them, it waits for that promise or for a stop. */
function answerWith(...deltas) {
  return async function* ({ signal }) {
    const stopped = new Promise((resolve) => signal.addEventListener("abort", resolve));
    yield { type: "text-start", id: "t" };
    for (const delta of deltas) {
      if (typeof delta === "string") yield { type: "text-delta", id: "t", delta };
      else await Promise.race([delta, stopped]);
    }
    yield { type: "text-end", id: "t" };
  };
}

/** A handler, and the requests of one new user. */
class Application {
  errors = [];

  constructor({ user = crypto.randomUUID(), ...options } = {}) {
    this.user = user;
    this.handler = createChatHandler({
      cluster,
      authenticate: (request) => request.headers.get("x-user"),
      generate: answerWith("Hello"),
      shareSecret: "s".repeat(32),
      leaseSeconds: 60, // A stall of the machine must not fail an answer.
      onError: (error) => this.errors.push(error),
      ...options,
    });
  }

  call(method, path, { body, user = this.user, headers, signal } = {}) {
    const allHeaders = { "content-type": "application/json", "x-user": user, ...headers };
    const text = typeof body === "string" ? body : JSON.stringify(body);
    return this.handler(new Request(`http://app/api/chat${path}`, { method, headers: allHeaders, body: text, signal }));
  }

  start(id, text = "Hi") {
    return this.call("POST", "", { body: { id, message: question(text) } });
  }

  async send(id, text) {
    const response = await this.start(id, text);
    assert.equal(response.status, 200);
    return response.text();
  }

  messages(id) {
    return this.handler.messages(id, { tenant: this.user });
  }

  async listPaths() {
    const response = await cluster.request("GET", "", { query: { prefix: tenantPrefix(this.user) } });
    return (await response.json()).streams.map(({ path }) => path);
  }

  /** Follow the chat list, and return a function that waits until it has the expected titles and states. */
  followList(context) {
    let shown;
    const fetch = async (path, { signal }) => {
      const response = await this.call("GET", path.replace("/api/chat", ""), { signal });
      // The next poll would find a change that this one has missed.
      if (response.status === 204 && !signal.aborted) this.errors.push("a poll has timed out");
      return response;
    };
    function onChange(chats) {
      shown = chats.map(({ title, isGenerating }) => [title, isGenerating]);
    }
    context.after(syncChatList(onChange, { fetch }));
    return async (...expected) => {
      await eventually(() => assert.deepEqual(shown, expected));
      assert.deepEqual(this.errors, []);
    };
  }
}

/** Return a cluster whose requests pass through `intercept(init, send)`. */
function faultyCluster(intercept) {
  return new Cluster({ url, signingKey, fetch: (target, init) => intercept(init, () => fetch(target, init)) });
}

describe("createChatHandler", { concurrency: 6, timeout: 240_000 }, () => {
  it("keeps the application's title after later messages, and deletes a chat with all its streams", async (context) => {
    const app = new Application();
    const owner = { tenant: app.user };
    const shows = app.followList(context);
    await assert.rejects(app.handler.setTitle("c", "Early", owner), /does not exist/);
    await app.send("c", "😀".repeat(101));
    await app.call("POST", "/c/share");
    await app.handler.setTitle("c", "🙂".repeat(101), owner);
    await app.handler.updateMessages("c", () => [question("Other")], owner);
    await shows(["🙂".repeat(100), false]);
    await app.handler.deleteChat("c", { tenant: "someone else" });
    await app.handler.setTitle("c", "", owner);
    await shows(["Other", false]);
    await app.handler.deleteChat("c", owner);
    assert.deepEqual(await app.listPaths(), []);
  });

  it("continues an answer through the next URL when a node becomes unreachable", async () => {
    const first = "http://first.invalid/v1/stream/";
    let isReachable = true;
    const send = (target, init) => {
      if (!isReachable && String(target).startsWith(first)) throw new TypeError("fetch failed");
      return fetch(String(target).replace(first, url), init);
    };
    const gate = createGate();
    const nodes = new Cluster({ url: [first, url], signingKey, fetch: send });
    const app = new Application({ cluster: nodes, generate: answerWith("one ", gate.opened, "two") });
    const response = await app.start("c");
    isReachable = false;
    gate.open();
    await response.text();
    assert.deepEqual((await app.messages("c")).map(textOf), ["Hi", "one two"]);
  });

  it("lists titles and answers in flight, newest first, until the user logs out", async (context) => {
    const gate = createGate();
    const app = new Application({ generate: answerWith(gate.opened) });
    const shows = app.followList(context);
    await shows();
    const response = await app.start("a/b", "Grüße 😀");
    await shows(["Grüße 😀", true]);
    gate.open();
    await response.text();
    await shows(["Grüße 😀", false]);
    await app.send("second", "😀".repeat(101));
    await shows(["😀".repeat(100), false], ["Grüße 😀", false]);
    await app.handler.updateMessages("a/b", (messages) => messages.slice(0, 1), { tenant: app.user });
    await shows(["Grüße 😀", false], ["😀".repeat(100), false]);
    const chats = await app.handler.listChats({ tenant: app.user });
    assert.deepEqual([chats[0].id, chats[1].id], ["a/b", "second"]);
    await app.call("DELETE", "/a%2Fb");
    await shows(["😀".repeat(100), false]);
    const { user } = app;
    app.user = "";
    await app.call("POST", "/second/share", { user });
    await shows();
  });

  it("lists a chat as idle after a crash of its backend", async (context) => {
    let isDead = false;
    const dying = faultyCluster((_, send) => (isDead ? new Promise(() => {}) : send()));
    const app = new Application({ cluster: dying, generate: answerWith(createGate().opened), leaseSeconds: 10 });
    const survivor = new Application({ user: app.user });
    const shows = survivor.followList(context);
    await (await app.start("c")).body.cancel();
    await shows(["Hi", true]);
    isDead = true;
    await shows(["Hi", false]);
    assert.equal((await survivor.messages("c"))[1].metadata.responseStatus, "failed");
  });

  it("streams the answer in flight to the holder of a share ID", async () => {
    const gate = createGate();
    const app = new Application({ generate: answerWith("Hel", gate.opened, "lo"), readUrl: url });
    assert.equal((await app.call("POST", "/c/share")).status, 404);
    await app.start("c");
    const { shareId } = await (await app.call("POST", "/c/share")).json();
    assert.deepEqual(await (await app.call("POST", "/c/share")).json(), { shareId });
    assert.equal((await app.handler.listChats({ tenant: app.user }))[0].shareId, shareId);
    const visit = (path) => app.call("GET", path, { user: "" });
    const live = await visit(`/shared/${shareId}/stream`);
    gate.open();
    assert.match(await live.text(), /"Hel(".*")?lo".*finished/s);
    const { messages, responseId } = await (await visit(`/shared/${shareId}`)).json();
    assert.deepEqual(messages.map(textOf), ["Hi", "Hello"]);
    assert.deepEqual(await (await visit(`/shared/${shareId}/changes?after=`)).json(), { responseId });
  });

  for (const [name, deltas] of Object.entries({ running: ["Secret"], silent: [] })) {
    it(`ends a visitor's ${name} answer when another process stops sharing`, async (context) => {
      const revocation = createGate();
      const end = createGate();
      context.after(end.open);
      const app = new Application({ generate: answerWith("Public", revocation.opened, ...deltas, end.opened) });
      const sent = await app.start("c");
      const { shareId } = await (await app.call("POST", "/c/share")).json();
      const live = await app.call("GET", `/shared/${shareId}/stream`, { user: "" });
      for await (const text of live.body.pipeThrough(new TextDecoderStream())) {
        assert.doesNotMatch(text, /Secret/);
        if (!text.includes("Public")) continue;
        await new Application({ user: app.user }).call("DELETE", "/c/share");
        revocation.open();
      }
      end.open();
      assert.match(await sent.text(), /finished/);
      assert.deepEqual((await app.messages("c")).map(textOf), ["Hi", `Public${deltas.join("")}`]);
      assert.deepEqual(app.errors, []);
    });
  }

  it("releases the read of a visitor who disconnects", async (context) => {
    const end = createGate();
    context.after(end.open);
    const owner = new Application({ generate: answerWith("Hel", end.opened) });
    await owner.start("c");
    const { shareId } = await (await owner.call("POST", "/c/share")).json();
    const signals = [];
    function recordLiveRead(init, send) {
      if (init.method === "POST") signals.push(init.signal);
      return send();
    }
    const app = new Application({ cluster: faultyCluster(recordLiveRead) });
    const reader = (await app.call("GET", `/shared/${shareId}/stream`, { user: "" })).body.getReader();
    await reader.read();
    await reader.cancel();
    await eventually(() => assert.ok(signals[0].aborted));
  });

  it("removes an expired chat from the list", async (context) => {
    const app = new Application({ ttlSeconds: 10 });
    const shows = app.followList(context);
    await app.send("c");
    await shows(["Hi", false]);
    await shows();
    assert.deepEqual(await app.messages("c"), []);
  });

  it("lets responses expire after their chat, even if the option has changed", async () => {
    const app = new Application({ ttlSeconds: 3600 });
    await app.send("c");
    await new Application({ user: app.user, ttlSeconds: 1 }).send("c");
    const heads = await Promise.all((await app.listPaths()).map((path) => cluster.request("HEAD", path)));
    const ttls = heads.map(({ headers }) => headers.get("stream-ttl"));
    assert.deepEqual(ttls, ["3600", "3660", "3660"]);
  });

  it("deletes old responses, except for the newest two and those that were too large to copy", async () => {
    const lateClock = faultyCluster(async (_, send) => {
      const response = await send();
      if (!response.url.includes("prefix=")) return response;
      const { streams } = await response.json();
      const later = { path: "later", createdAt: new Date(Date.now() + 61_000).toISOString() };
      return Response.json({ streams: [...streams, later] });
    });
    const generate = (context) => answerWith(textOf(context.messages.at(-1)))(context);
    const app = new Application({ cluster: lateClock, generate });
    const texts = ["1", "2".repeat(300_000), "3", "4", "5"];
    for (const text of texts) await app.send("c", text);
    await app.handler.close();
    const answers = (await app.messages("c")).filter(({ role }) => role === "assistant");
    assert.deepEqual(answers.map(textOf), texts);
    const paths = await app.listPaths();
    const hasStream = answers.map(({ metadata }) => paths.some((path) => path.endsWith(metadata.responseId)));
    assert.deepEqual(hasStream, [false, true, false, true, true]);
  });

  it("keeps a chat whose answer takes longer than the TTL", async () => {
    const gate = createGate();
    const app = new Application({ ttlSeconds: 10, generate: answerWith(gate.opened, "Hello") });
    const response = await app.start("c");
    // This stream expires after the chat would have.
    const clock = `clocks/${app.user}`;
    await cluster.request("PUT", clock, { headers: { "Stream-TTL": "12" } });
    await eventually(() => assert.rejects(cluster.request("HEAD", clock), { status: 404 }));
    gate.open();
    await response.text();
    assert.deepEqual((await app.messages("c")).map(textOf), ["Hi", "Hello"]);
  });

  it("deletes all streams of a chat, and cancels its model call", async () => {
    const app = new Application({ generate: answerWith(createGate().opened) });
    const response = await app.start("c");
    assert.equal((await app.call("DELETE", "/c")).status, 204);
    assert.match(await response.text(), /"error"/);
    await app.handler.close({ timeoutMs: Infinity });
    assert.deepEqual([await app.listPaths(), app.errors], [[], []]);
  });

  it("finishes an answer after a disconnect, before waitUntil and close settle", async () => {
    for (const method of ["waitUntil", "close"]) {
      const gate = createGate();
      const promises = [];
      const waitUntil = (promise) => promises.push(promise);
      const app = new Application({ generate: answerWith(gate.opened, "Hello"), waitUntil });
      await (await app.start("c")).body.cancel();
      const waiting = method === "close" ? app.handler.close() : Promise.all(promises);
      const stored = waiting.then(() => app.messages("c"));
      await app.messages("c");
      gate.open();
      assert.equal((await stored)[1].metadata.responseStatus, "finished");
    }
  });

  it("fails the answers that a shutdown cannot wait for, and ends the polls", async () => {
    const app = new Application({ generate: answerWith("Hel", createGate().opened) });
    await (await app.start("c")).body.cancel();
    const { responseId } = await (await app.call("GET", "/c")).json();
    const poll = app.call("GET", `/c/changes?after=${responseId}`);
    await app.messages("c");
    await app.handler.close({ timeoutMs: 0 });
    assert.deepEqual(await (await poll).json(), { responseId });
    assert.equal((await app.messages("c"))[1].metadata.responseStatus, "failed");
    assert.equal((await app.start("c")).status, 503);
  });

  it("sends comments while the model is silent", async () => {
    const gate = createGate();
    const app = new Application({ generate: answerWith(gate.opened) });
    for await (const text of (await app.start("c")).body.pipeThrough(new TextDecoderStream())) {
      if (text.startsWith(": keep-alive")) gate.open();
    }
  });

  it("stores everything once if the response to each write is lost", async () => {
    const seen = new Set();
    const lossy = faultyCluster(async ({ method, headers, body }, send) => {
      const response = await send();
      const key = JSON.stringify([method, response.url, ...headers, String(body)]);
      if (["GET", "HEAD"].includes(method) || seen.has(key)) return response;
      seen.add(key);
      throw new Error("scripted loss");
    });
    const app = new Application({ cluster: lossy, generate: answerWith("Hel", sleep(100), "lo") });
    for (const text of ["1", "2"]) await app.send("c", text);
    await app.handler.close();
    assert.deepEqual((await app.messages("c")).map(textOf), ["1", "Hello", "2", "Hello"]);
    assert.deepEqual([await app.handler.removedMessages("c", { tenant: app.user }), app.errors], [[], []]);
  });

  it("refuses a request whose chat is deleted and created again before its commit", async () => {
    const other = new Application();
    await other.send("c", "old");
    let isReplaced = false;
    const racing = faultyCluster(async ({ headers }, send) => {
      if (headers.has("stream-expected-offset") && !isReplaced) {
        isReplaced = true;
        await other.call("DELETE", "/c");
        await other.send("c", "new");
      }
      return send();
    });
    const app = new Application({ cluster: racing, user: other.user });
    assert.equal((await app.start("c", "stale")).status, 409);
    assert.deepEqual((await app.messages("c")).map(textOf), ["new", "Hello"]);
  });

  it("joins a character that is split between deltas, and keeps lone surrogates from the model", async () => {
    let prompt;
    function generate(context) {
      prompt = context.messages;
      return answerWith("\ud83d", sleep(100), "\ude00", "\ud83d")(context);
    }
    const app = new Application({ generate });
    for (const text of ["\ud800", "2"]) await app.send("c", text);
    assert.deepEqual(prompt.map(textOf), ["\ufffd", "😀\ufffd", "2"]);
  });
});

// These tests run separately, because they block the event loop long enough for short leases and TTLs to expire.
describe("createChatHandler with large or invalid input", { timeout: 240_000 }, () => {
  it("continues a chat after answers that exceed the size of an append", async () => {
    const deltas = Array(20).fill("x".repeat(100_000));
    const app = new Application({ generate: answerWith(...deltas) });
    for (const text of ["1", "2", "3"]) await app.send("c", text);
    const lengths = (await app.messages("c")).map((message) => textOf(message).length);
    assert.deepEqual(lengths, [1, 2_000_000, 1, 2_000_000, 1, 2_000_000]);
  });

  it("fails an answer whose source is invalid, and hides the cause from the page", async () => {
    const deep = JSON.parse(`${"[".repeat(95)}${"]".repeat(95)}`);
    const sources = [
      [() => Promise.reject(new Error("secret")), /secret/],
      [() => new Response("text"), /must return a stream/],
      [() => ReadableStream.from(["text"]), /must return UI message chunks/],
      [() => ReadableStream.from([{ type: "text-delta", id: "t", text: "x" }]), /must return UI message chunks/],
      [() => ReadableStream.from([{ type: "data-x", data: deep }]), /nested/],
      [answerWith("x".repeat(2 * 2 ** 20)), /413/],
    ];
    for (const [generate, cause] of sources) {
      const app = new Application({ generate });
      assert.match(await app.send("c"), /"errorText":"The answer was interrupted."/);
      await app.handler.close();
      assert.match(String(app.errors), cause);
      assert.match(await new Application({ user: app.user }).send("c"), /finished/);
    }
  });

  it("rejects a body that exceeds the size of a chat", async () => {
    const response = await new Application().call("POST", "", { body: " ".repeat(65 * 2 ** 20) });
    assert.equal(response.status, 413);
  });
});

describe("the hooks of createChatHandler", { timeout: 240_000 }, () => {
  for (const status of ["finished", "stopped", "failed"]) {
    it(`receive the stored message of a ${status} answer before a shutdown ends`, async () => {
      const calls = [];
      const app = new Application({
        async *generate(context) {
          const { responseId } = (await app.messages("c"))[1].metadata;
          if (status === "stopped") await app.call("POST", `/c/stop?response_id=${responseId}`);
          yield* answerWith("Hello")(context);
          if (status === "failed") throw new Error("no credit");
        },
        async onFinish(context) {
          calls.push(context);
          throw new Error("the database is down");
        },
      });
      await (await app.start("c")).body.cancel();
      await app.handler.close();
      assert.equal(app.errors.at(-1).message, "the database is down");
      const [, message] = await app.messages("c");
      const { responseId } = message.metadata;
      assert.deepEqual(calls, [{ message, responseId, status, tenant: app.user, user: app.user, chatId: "c" }]);
    });
  }
});

describe("createChatHandler with progress updates", { timeout: 240_000 }, () => {
  async function* generate(context) {
    for (let data = 0; data < 3; data++) {
      yield { type: "data-token", transient: true, data };
      yield { type: "data-draft", id: "d", data };
    }
    yield* answerWith("Hello")(context);
  }

  async function assertLogHasAnswer(app) {
    assert.equal((await app.listPaths()).length, 1);
    const [, { parts, metadata }] = await app.messages("c");
    assert.deepEqual([parts[0].data, parts[1].text, metadata.responseStatus], [2, "Hello", "finished"]);
  }

  async function deleteResponse(app) {
    const paths = await app.listPaths();
    await cluster.request(
      "DELETE",
      paths.find((path) => path.includes("/-/")),
    );
  }

  it("sends each to the page, and needs none afterwards", async () => {
    const app = new Application({ generate });
    assert.equal((await app.send("c")).match(/"data-/g).length, 6);
    await deleteResponse(app);
    await assertLogHasAnswer(app);
    await app.send("c");
    assert.deepEqual((await app.messages("c")).map(textOf), ["Hi", "Hello", "Hi", "Hello"]);
  });

  it("deletes them after a minute, even if the page has left", async (context) => {
    const timers = context.mock.method(globalThis, "setTimeout");
    const app = new Application({ generate });
    await (await app.start("c")).body.cancel();
    await app.handler.close();
    const [onTimeout] = timers.mock.calls.findLast((call) => call.arguments[1] === 60_000).arguments;
    await onTimeout();
    await assertLogHasAnswer(app);
  });

  it("compacts at the first load if the writer could not", async () => {
    const rejectCompaction = async (target, init) =>
      String(init.body).includes('"terminal"') ? new Response(null, { status: 413 }) : fetch(target, init);
    const writer = new Application({ generate, cluster: new Cluster({ url, signingKey, fetch: rejectCompaction }) });
    assert.match(await writer.send("c"), /"finished"/);
    const app = new Application({ user: writer.user });
    await app.messages("c");
    await deleteResponse(app);
    await assertLogHasAnswer(app);
  });
});

describe("recovery", () => {
  /** Start a handler with recovery. `sendJob` then sends each request that creates a job. */
  async function startApplication(t, sendJob) {
    function send(target, init) {
      const isJob = String(target).includes("/answer-jobs/") && new Headers(init.headers).has("stream-lease-duration");
      return isJob ? sendJob(target, init) : fetch(target, init);
    }
    const app = new Application({
      cluster: new Cluster({ url, signingKey, fetch: send }),
      prefix: crypto.randomUUID(),
    });
    t.after(() => app.handler.close());
    await app.handler.recover();
    return app;
  }

  it("fails ask, but answers a page, if the job is refused", async (t) => {
    const app = await startApplication(t, async () => new Response(null, { status: 413 }));
    await assert.rejects(app.handler.ask("c", "Hi", { tenant: app.user, user: app.user }), { status: 413 });
    assert.deepEqual(await app.messages("c"), []);
    assert.match(await app.send("c"), /Hello/);
    assert.match(String(app.errors), /cannot create the job of an answer/);
  });

  it("retries a failed hook, and reports its error even to an onError that throws", async (t) => {
    t.mock.method(console, "error", () => {});
    const errors = [];
    const app = new Application({
      prefix: crypto.randomUUID(),
      async *generate() {
        yield { type: "error", errorText: "overloaded" };
      },
      onError(error) {
        errors.push(error);
        throw new Error("the logger failed");
      },
    });
    t.after(() => app.handler.close());
    const onExhausted = t.mock.fn(() => {});
    onExhausted.mock.mockImplementationOnce(() => Promise.reject(new Error("the hook failed")));
    await app.handler.recover({ maxAttempts: 1, retryDelaySeconds: 1, onExhausted });
    await app.handler.ask("c", "Hi", { tenant: app.user, user: app.user });
    await eventually(() => assert.equal(onExhausted.mock.callCount(), 2));
    assert.equal(errors[0].cause.error.message, "the hook failed");
  });

  it("answers a question whose ask failed after storing it", async (t) => {
    let isFailing = false;
    // The handler reads the log again after a refused append, so that read must fail too.
    async function failAfterQuestion(init, send) {
      const response = await send();
      const body = await new Response(init.body).text();
      if (body.includes('"text":"Hi"')) isFailing = true;
      return isFailing ? new Response(null, { status: 400 }) : response;
    }
    const app = new Application({
      cluster: faultyCluster(failAfterQuestion),
      prefix: crypto.randomUUID(),
      leaseSeconds: 3,
    });
    t.after(() => app.handler.close());
    await app.handler.recover({ retryDelaySeconds: 1 });
    await assert.rejects(app.handler.ask("c", "Hi", { tenant: app.user, user: app.user }), { status: 400 });
    isFailing = false;
    await eventually(async () => assert.deepEqual((await app.messages("c")).map(textOf), ["Hi", "Hello"]));
  });

  it("replaces a job that was deleted before its question was stored", async (t) => {
    let jobCount = 0;
    const app = await startApplication(t, async (target, init) => {
      const response = await fetch(target, init);
      jobCount++;
      if (jobCount === 1) await cluster.request("DELETE", new URL(target));
      return response;
    });
    await app.handler.ask("c", "Hi", { tenant: app.user, user: app.user });
    await eventually(async () => assert.deepEqual((await app.messages("c")).map(textOf), ["Hi", "Hello"]));
  });
});
