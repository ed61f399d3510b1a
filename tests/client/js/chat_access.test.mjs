// The rules that both chat handlers share, against a real node: sharing, isolation, deletion, errors and upgrades.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { describe, it } from "node:test";
import { Cluster, tenantPrefix } from "durable-streams-cluster/server";
import { createChatHandler as createAiSdkHandler } from "durable-streams-cluster/server/ai-sdk";
import { createChatHandler as createTanStackHandler } from "durable-streams-cluster/server/tanstack";
import { fetchWithoutStreamId } from "./hidden_stream_id.mjs";

const [url, storedChatsDirectory] = process.argv.slice(2);
const cluster = new Cluster({ url });
/** The number of characters with which a share ID encodes its IV. */
const IV_LENGTH = 22;
const readFixture = (file) => JSON.parse(readFileSync(`${storedChatsDirectory}/${file}`));

const FRONTENDS = {
  "AI SDK": {
    createHandler: createAiSdkHandler,
    format: "ai_sdk",
    textPart: (text) => ({ type: "text", text }),
    answerChunks: [
      { type: "text-start", id: "t" },
      { type: "text-delta", id: "t", delta: "Hello" },
      { type: "text-end", id: "t" },
    ],
    readRoutes: ["", "/stream", "/changes?after="],
    idleRoute: ({ responseId }) => `/changes?after=${responseId}`,
    sendPath: () => "",
    stopRoute: (responseId) => `/stop?response_id=${responseId}`,
  },
  "TanStack AI": {
    createHandler: createTanStackHandler,
    format: "tanstack",
    textPart: (content) => ({ type: "text", content }),
    answerChunks: [
      { type: "TEXT_MESSAGE_START", messageId: "a", role: "assistant" },
      { type: "TEXT_MESSAGE_CONTENT", messageId: "a", delta: "Hello" },
      { type: "TEXT_MESSAGE_END", messageId: "a" },
    ],
    readRoutes: ["", "/events?offset=-1"],
    idleRoute: ({ offset }) => `/events?offset=${offset}&idle=true`,
    sendPath: (id) => `/${encodeURIComponent(id)}`,
    stopRoute: (responseId) => `/stop/${responseId}`,
  },
};

function escapeCodeUnit(unit) {
  return `\\u${unit.charCodeAt(0).toString(16).padStart(4, "0")}`;
}

/** Return the login from a header of the form `TENANT:USER`. */
function authenticateMember(request) {
  const [tenant, user] = request.headers.get("x-user").split(":");
  return { tenant, user };
}

/** Return whether a request is the watch that all polls share. It is a read, although its method is POST. */
function isWatch(target, { body }) {
  return String(target).includes("live=sse") && String(body).includes("changes");
}

async function readTail(path) {
  const head = await cluster.request("HEAD", path);
  return head.headers.get("stream-next-offset");
}

/** A handler, and the requests of one new user. */
class Application {
  errors = [];
  /** Sends the handler's requests to the cluster. */
  fetch = fetch;
  #frontend;
  #tasks = [];

  constructor(frontend, { user = crypto.randomUUID(), ...options } = {}) {
    this.#frontend = frontend;
    this.user = user;
    this.handler = frontend.createHandler({
      cluster: new Cluster({ url, fetch: (target, init) => this.fetch(target, init) }),
      authenticate: async (request) => request.headers.get("x-user"),
      async *generate() {},
      shareSecret: "s".repeat(32),
      leaseSeconds: 60,
      waitUntil: (task) => this.#tasks.push(task),
      onError: (error) => this.errors.push(error),
      ...options,
    });
  }

  call(method, path, { user = this.user, body, contentType = "application/json" } = {}) {
    const headers = { "content-type": contentType, "x-user": user };
    return this.handler(new Request(`http://app/api/chat${path}`, { method, headers, body: JSON.stringify(body) }));
  }

  question(text) {
    return { id: `id-of-${text}`, role: "user", parts: [this.#frontend.textPart(text)] };
  }

  send(id, text, user) {
    const body = { id, messages: [this.question(text)], lastResponseId: "" };
    return this.call("POST", this.#frontend.sendPath(id), { body, user });
  }

  /** Create a chat with one turn, and wait until the handler has stored everything. */
  async create(id, text = "Hi") {
    const response = await this.send(id, text);
    assert.ok(response.ok, await response.text());
    await this.waitForTasks();
  }

  waitForTasks() {
    return Promise.all(this.#tasks);
  }

  replaceMessages(id, text) {
    return this.handler.updateMessages(id, () => [this.question(text)], { tenant: this.user });
  }

  list() {
    return this.handler.listChats({ tenant: this.user });
  }

  async share(id) {
    const response = await this.call("POST", `/${encodeURIComponent(id)}/share`);
    assert.equal(response.status, 200);
    return (await response.json()).shareId;
  }

  /** Run `action` before the handler's next request to the cluster that has this method. */
  beforeNext(method, action) {
    this.fetch = async (target, init) => {
      if (init.method === method) {
        this.fetch = fetch;
        await action();
      }
      return fetch(target, init);
    };
  }

  /**
   * Let another handler replace the chat `c` after this one has sent a number of requests to the cluster. The result
   * receives the new chat's path and tail, and the method of each later request that the cluster accepts.
   */
  replaceChatAfter(requestCount, other, send, { isEmpty = false } = {}) {
    const replacement = { acceptedMethods: [] };
    async function replace() {
      await other.call("DELETE", "/c");
      await other.replaceMessages("c", "new");
      [replacement.path] = await other.listPaths();
      if (isEmpty) {
        await cluster.request("DELETE", replacement.path);
        await cluster.request("PUT", replacement.path, { body: "[]" });
      }
      replacement.tail = await readTail(replacement.path);
    }
    let sentCount = 0;
    let replacing;
    this.fetch = async (target, init) => {
      if (sentCount++ < requestCount) return send(target, init);
      replacing ??= replace();
      await replacing;
      const response = await send(target, init);
      if (response.ok) replacement.acceptedMethods.push(init.method);
      return response;
    };
    return replacement;
  }

  /** Answer one request with a proxy's own 404, after forwarding a number of others. The result reports if it has. */
  misrouteAfter(requestCount) {
    const proxy = { hasMisrouted: false };
    let sentCount = 0;
    this.fetch = async (target, init) => {
      if (sentCount++ !== requestCount) return fetch(target, init);
      proxy.hasMisrouted = true;
      return new Response(init.method === "HEAD" ? null : "404 page not found", { status: 404 });
    };
    return proxy;
  }

  /** Return an array that receives the method of each later request to the cluster. */
  recordRequests() {
    const methods = [];
    this.fetch = (target, init) => {
      if (!isWatch(target, init)) methods.push(init.method);
      return fetch(target, init);
    };
    return methods;
  }

  /** Store the streams of a fixture, whose chat ID is `chat`. Return the path of the chat's own stream. */
  async restore({ streams }) {
    const prefix = tenantPrefix(this.user);
    for (const { path, metadata, closed, records } of streams) {
      const asciiMetadata = JSON.stringify(metadata).replace(/[^ -~]/g, escapeCodeUnit);
      await cluster.request("PUT", prefix + path, {
        headers: { "Content-Type": "application/json", "Stream-Metadata": asciiMetadata },
      });
      const headers = closed ? { "Stream-Closed": "true" } : {};
      await cluster.request("POST", prefix + path, { headers, body: JSON.stringify(records) });
    }
    return prefix + streams[0].path;
  }

  async listPaths() {
    const response = await cluster.request("GET", "", { query: { prefix: tenantPrefix(this.user) } });
    return (await response.json()).streams.map(({ path }) => path);
  }

  /** Return everything that a visitor can read with a share ID. */
  async readAll(id, user = "") {
    let text = "";
    for (const route of this.#frontend.readRoutes) {
      const response = await this.call("GET", `/shared/${id}${route}`, { user });
      assert.ok(response.ok, `${route}: ${response.status}`);
      assert.match(response.headers.get("cache-control"), /no-store/);
      text += await response.text();
    }
    return text;
  }

  async assertRefused(id) {
    for (const route of this.#frontend.readRoutes) {
      const response = await this.call("GET", `/shared/${id}${route}`, { user: "" });
      assert.equal(response.status, 404, `${id}${route}`);
    }
  }
}

for (const [name, frontend] of Object.entries(FRONTENDS)) {
  /** Return an application whose chat `c` is shared. */
  async function createSharedChat(text) {
    const app = new Application(frontend);
    await app.create("c", text);
    return { app, shareId: await app.share("c") };
  }

  /** Start an answer in the chat `c`. Its model waits until `finish` supplies the chunks. */
  async function startAnswer() {
    let endModelCall;
    const modelCall = new Promise((resolve) => (endModelCall = resolve));
    const app = new Application(frontend, {
      async *generate() {
        yield* await modelCall;
      },
    });
    const sent = await app.send("c", "first");
    const { responseId } = await (await app.call("GET", "/c")).json();
    async function finish(chunks) {
      endModelCall(chunks);
      await sent.text();
      await new Promise(setImmediate); // A model call that ends during the shutdown would count as interrupted.
      await app.handler.close();
    }
    return { app, responseId, finish };
  }

  describe(name, () => {
    it("shows the owner's chat to every holder of its share ID", async () => {
      const app = new Application(frontend, { user: `a/${crypto.randomUUID()}` });
      const id = "ü/???>>>";
      await app.create(id, "Published");
      const shareId = await app.share(id);
      for (const user of ["", "bob", app.user]) assert.match(await app.readAll(shareId, user), /Published/);
    });

    it("does not reveal the owner in a share ID", async () => {
      const { app, shareId } = await createSharedChat();
      for (let start = 0; start < 4; start++) {
        assert.ok(!Buffer.from(shareId.slice(start), "base64url").includes(app.user));
      }
    });

    it("shares nothing unless the application has enabled it", async () => {
      const { app, shareId } = await createSharedChat();
      const disabled = new Application(frontend, { user: app.user, shareSecret: undefined });
      assert.equal((await disabled.call("POST", "/c/share")).status, 404);
      await disabled.assertRefused(shareId);
      assert.equal((await disabled.list())[0].shareId, undefined);
      assert.throws(() => new Application(frontend, { shareSecret: "short" }), /at least 32 characters/);
    });

    it("refuses a forged share ID without a request to the cluster", async () => {
      const { app, shareId } = await createSharedChat();
      const { shareId: otherId } = await createSharedChat();
      const forger = new Application(frontend, { user: app.user, shareSecret: "f".repeat(32) });
      const forgedIds = [
        await forger.share("c"),
        shareId.slice(0, IV_LENGTH) + otherId.slice(IV_LENGTH),
        shareId.slice(IV_LENGTH),
        `${shareId}=`,
        `${shareId}==`,
        `%20${shareId}`,
        // Base64 decoders ignore the unused bits of the last character.
        shareId.slice(0, -1) + String.fromCharCode(shareId.at(-1).charCodeAt(0) + 1),
        "c",
        "u".repeat(5000),
      ];
      for (let index = 0; index < shareId.length; index++) {
        const digit = shareId[index] === "0" ? "1" : "0";
        forgedIds.push(shareId.slice(0, index) + digit + shareId.slice(index + 1));
      }
      const requests = app.recordRequests();
      for (const id of forgedIds) await app.assertRefused(id);
      assert.deepEqual(requests, []);
    });

    it("looks up a revoked share ID only once", async () => {
      const { app, shareId } = await createSharedChat();
      await app.call("DELETE", "/c/share");
      const requests = app.recordRequests();
      await Promise.all(Array.from({ length: 50 }, () => app.assertRefused(shareId)));
      assert.deepEqual(requests, ["HEAD", "GET"]); // The read confirms that the 404 is from the cluster.
    });

    it("charges the lookups of share IDs to the visitors of their owner", async () => {
      const { app, shareId: revokedId } = await createSharedChat();
      await app.call("DELETE", "/c/share");
      const shareId = await app.share("c");
      const chargedUsers = new Set();
      app.fetch = (target, init) => {
        if (!isWatch(target, init)) chargedUsers.add(init.headers.get("stream-user"));
        return fetch(target, init);
      };
      await app.assertRefused(revokedId);
      await app.readAll(shareId);
      assert.equal(chargedUsers.size, 1);
      await app.call("GET", "/c");
      assert.equal(chargedUsers.size, 2);
      assert.ok(!chargedUsers.has(null));
    });

    it("does not open a shared chat through the routes for chat IDs", async () => {
      const { app, shareId } = await createSharedChat("Published");
      assert.equal((await app.call("GET", `/${shareId}`, { user: "" })).status, 401);
      for (const id of [shareId, `shared%2F${shareId}`]) {
        assert.doesNotMatch(await (await app.call("GET", `/${id}`)).text(), /Published/);
      }
    });

    it('serves a chat whose ID is "shared" to its owner', async () => {
      const app = new Application(frontend);
      await app.create("shared");
      for (const route of frontend.readRoutes) assert.ok((await app.call("GET", `/shared${route}`)).ok, route);
    });

    it("revokes with only a deletion, which needs neither disk space nor quota", async () => {
      const { app, shareId } = await createSharedChat();
      await app.readAll(shareId);
      const requests = app.recordRequests();
      await app.call("DELETE", "/c/share");
      assert.deepEqual(requests, ["DELETE"]);
      await app.assertRefused(shareId);
    });

    it("refuses the share ID of an expired chat that is created again, and deletes its marker", async () => {
      const { app, shareId } = await createSharedChat();
      const paths = await app.listPaths();
      // Like an expiry, this removes only the chat's own stream.
      await cluster.request("DELETE", paths[0]);
      await app.create("c", "Second");
      const newId = await app.share("c");
      await app.assertRefused(shareId);
      assert.equal((await app.list())[0].shareId, newId);
      assert.equal((await app.listPaths()).filter((path) => path.includes("/-/share/")).length, 1);
      assert.match(await app.readAll(newId), /Second/);
    });

    it("wakes a waiting list when a chat is shared or unshared", async () => {
      const { app: other } = await createSharedChat();
      for (const method of ["DELETE", "POST"]) {
        // A new handler has no kept listing, so its poll starts with a listing.
        const app = new Application(frontend, { user: other.user });
        const { version } = await (await app.call("GET", "")).json();
        app.fetch = async (target, init) => {
          const response = await fetch(target, init);
          if (new URL(target).searchParams.has("limit")) {
            app.fetch = fetch;
            await other.call(method, "/c/share");
          }
          return response;
        };
        const { chats } = await (await app.call("GET", `?after=${version}`)).json();
        assert.equal("shareId" in chats[0], method === "POST");
      }
    });

    it("keeps a share that is created between two pages of a listing", async () => {
      const app = new Application(frontend);
      const other = new Application(frontend, { user: app.user });
      for (const id of ["c", "d"]) await app.create(id);
      let shareId;
      app.fetch = async (target, init) => {
        const paged = new URL(target);
        if (paged.searchParams.has("limit")) paged.searchParams.set("limit", "1");
        if (paged.searchParams.has("after")) shareId ??= await other.share("c");
        return fetch(paged, init);
      };
      await app.list();
      assert.match(await other.readAll(shareId), /Hi/);
    });

    it("changes nothing through a share ID", async () => {
      const { app, shareId } = await createSharedChat();
      const before = await app.readAll(shareId);
      const writes = [
        ["POST", ""],
        ["POST", frontend.stopRoute("0".repeat(32))],
        ["POST", "/share"],
        ["DELETE", "/share"],
        ["DELETE", ""],
      ];
      for (const user of ["", "bob", app.user]) {
        for (const [method, route] of writes) {
          assert.equal((await app.call(method, `/shared/${shareId}${route}`, { user })).status, 404);
        }
      }
      assert.equal(await app.readAll(shareId), before);
    });

    it("keeps the share ID after an edit, and hides the removed messages from its holder", async () => {
      const { app, shareId } = await createSharedChat("Regretted");
      await app.replaceMessages("c", "Edited");
      const text = await app.readAll(shareId);
      assert.match(text, /Edited/);
      assert.doesNotMatch(text, /Regretted/);
      const [summary] = await app.list();
      assert.deepEqual([summary.title, summary.shareId], ["Edited", shareId]);
    });

    it("never accepts a revoked share ID again", async () => {
      const { app, shareId } = await createSharedChat("Title");
      assert.equal((await app.call("DELETE", "/c/share")).status, 204);
      await app.assertRefused(shareId);
      const [summary] = await app.list();
      assert.deepEqual([summary.title, summary.shareId], ["Title", undefined]);
      assert.match(await app.readAll(await app.share("c")), /Title/);
      // This handler has not seen the revocation.
      await new Application(frontend).assertRefused(shareId);
    });

    it("refuses the share ID of a deleted chat, also if its chat ID is used again", async () => {
      const { app, shareId } = await createSharedChat();
      await app.call("DELETE", "/c");
      await app.assertRefused(shareId);
      assert.equal((await app.call("DELETE", "/c/share")).status, 204);
      await app.create("c");
      await app.share("c");
      await new Application(frontend).assertRefused(shareId);
    });

    it("refuses a read during which the share ID is revoked", async () => {
      const { app } = await createSharedChat();
      for (const route of frontend.readRoutes) {
        const shareId = await app.share("c");
        app.beforeNext("GET", () => app.call("DELETE", "/c/share"));
        assert.equal((await app.call("GET", `/shared/${shareId}${route}`, { user: "" })).status, 404, route);
      }
    });

    it("does not undo a revocation with a concurrent change of the title", async () => {
      const { app, shareId } = await createSharedChat();
      app.beforeNext("PATCH", () => app.call("DELETE", "/c/share"));
      await app.replaceMessages("c", "Edited");
      await app.assertRefused(shareId);
      assert.equal((await app.list())[0].title, "Edited");
    });

    it("gives concurrent requests the same share ID", async () => {
      const app = new Application(frontend);
      await app.create("c");
      let winner;
      app.beforeNext("PATCH", async () => {
        winner = await app.share("c");
      });
      assert.equal(await app.share("c"), winner);
    });

    it("does not share a chat for a request that another site could send", async () => {
      const app = new Application(frontend);
      await app.create("c");
      for (const contentType of ["", "text/plain", "text/plain; application/json"]) {
        assert.equal((await app.call("POST", "/c/share", { contentType })).status, 415);
      }
      assert.equal((await app.list())[0].shareId, undefined);
    });

    it("lets no other user read, share, unshare or delete a chat", async () => {
      const { app, shareId } = await createSharedChat("Private");
      for (const route of frontend.readRoutes) {
        assert.equal((await app.call("GET", `/c${route}`, { user: "" })).status, 401);
      }
      assert.equal((await app.call("GET", "", { user: "" })).status, 401);
      const other = new Application(frontend, { user: app.user.slice(0, -1) });
      assert.deepEqual(await other.list(), []);
      assert.equal((await other.call("POST", "/c/share")).status, 404);
      assert.doesNotMatch(await (await other.call("GET", "/c")).text(), /Private/);
      await other.call("DELETE", "/c/share");
      await other.call("DELETE", "/c");
      assert.match(await app.readAll(shareId), /Private/);
    });

    it("lets every user of a tenant manage a share, and no user of another tenant", async () => {
      const app = new Application(frontend, { authenticate: authenticateMember });
      const tenant = crypto.randomUUID();
      app.user = `${tenant}:ann`;
      await app.create("c", "Published");
      const shareId = await app.share("c");
      assert.equal((await app.handler.listChats({ tenant }))[0].shareId, shareId);

      app.user = `other-${tenant}:ann`;
      assert.equal((await app.call("POST", "/c/share")).status, 404);
      await app.call("DELETE", "/c/share");
      assert.match(await app.readAll(shareId), /Published/);

      app.user = `${tenant}:bob`;
      assert.equal((await (await app.call("GET", "")).json()).chats[0].shareId, shareId);
      assert.equal((await app.call("DELETE", "/c/share")).status, 204);
      await app.assertRefused(shareId);
    });

    it("charges each pair of a tenant and a user separately at the cluster", async () => {
      const app = new Application(frontend, { authenticate: authenticateMember });
      const chargedUsers = new Set();
      app.fetch = (target, init) => {
        if (init.method === "GET") chargedUsers.add(init.headers.get("stream-user"));
        return fetch(target, init);
      };
      // The last two pairs are equal if their IDs are concatenated.
      const logins = ["acme:ann", "acme:bob", "other:ann", "a:bc", "ab:c"];
      for (const user of [...logins, ...logins]) assert.ok((await app.call("GET", "/c", { user })).ok);
      assert.equal(chargedUsers.size, logins.length);
      // The listings of each tenant count as one further user.
      const tenants = new Set(logins.map((login) => login.split(":")[0]));
      for (const user of logins) assert.ok((await app.call("GET", "", { user })).ok);
      assert.equal(chargedUsers.size, logins.length + tenants.size);
      assert.ok(!chargedUsers.has(null));
    });

    it("limits each pair of a tenant and a user separately", async () => {
      const app = new Application(frontend, { authenticate: authenticateMember });
      const load = (user) => app.call("GET", "/c", { user });
      let resume;
      const resumed = new Promise((resolve) => (resume = resolve));
      const isBlocked = new Promise((resolve) => {
        let blockedUser;
        app.fetch = async (target, init) => {
          blockedUser ??= init.headers.get("stream-user");
          resolve();
          if (init.headers.get("stream-user") === blockedUser) await resumed;
          return fetch(target, init);
        };
      });
      const requests = Array.from({ length: 101 }, () => load("acme:ann"));
      assert.equal((await Promise.race(requests)).status, 429);
      await isBlocked;

      for (const user of ["acme:bob", "other:ann"]) assert.equal((await load(user)).status, 200);
      assert.equal((await load("acme:ann")).status, 429);
      resume();
      await Promise.all(requests);
    });

    it("keeps the chats of handlers with different prefixes apart", async () => {
      const { app, shareId } = await createSharedChat();
      const other = new Application(frontend, { user: app.user, prefix: "other" });
      assert.deepEqual(await other.list(), []);
      await other.assertRefused(shareId);
    });

    it("deletes all streams of a chat, and no chat whose ID starts with the same text", async () => {
      const app = new Application(frontend, { prefix: "chats" });
      const prefix = `${tenantPrefix(app.user)}chats/`;
      await app.create("c2");
      await app.create("c/-/2");
      const kept = await app.listPaths();
      await app.create("c");
      // The cluster deletes at most 100 streams in one request.
      await Promise.all(Array.from({ length: 101 }, (_, index) => cluster.request("PUT", `${prefix}c/-/${index}`)));
      assert.equal((await app.call("DELETE", "/c")).status, 204);
      assert.deepEqual(await app.listPaths(), kept);
    });

    it("ends an answer without an error, whenever its chat is deleted and created again", async () => {
      // A question belongs to the chat that its first request reads.
      for (let requestCount = 1; ; requestCount++) {
        const app = new Application(frontend);
        const other = new Application(frontend, { user: app.user });
        await other.replaceMessages("c", "first");
        const { responseId } = await (await other.call("GET", "/c")).json();
        const replacement = app.replaceChatAfter(requestCount, other, fetch);
        const body = { id: "c", messages: [app.question("first"), app.question("second")], lastResponseId: responseId };
        const response = await app.call("POST", frontend.sendPath("c"), { body });
        const text = await response.text();
        await app.handler.close();
        assert.deepEqual(app.errors, []);
        if (!replacement.path) return assert.ok(response.ok, text);
        assert.ok(response.ok || response.status === 409, text);
        assert.equal(await readTail(replacement.path), replacement.tail, `after ${requestCount} requests`);
      }
    });

    it("leaves no refused question and no endless answer in an empty new chat", async () => {
      for (let requestCount = 1; ; requestCount++) {
        const app = new Application(frontend);
        const other = new Application(frontend, { user: app.user });
        const replacement = app.replaceChatAfter(requestCount, other, fetch, { isEmpty: true });
        const response = await app.send("c", "first");
        const text = await response.text();
        await app.waitForTasks();
        await app.handler.close();
        assert.deepEqual(app.errors, []);
        if (!replacement.path) return assert.ok(response.ok, text);
        const history = await (await other.call("GET", "/c")).json();
        assert.ok(!history.isPending, `after ${requestCount} requests`);
        if (response.ok) continue;
        assert.deepEqual([response.status, history.messages], [409, []], `after ${requestCount} requests`);
      }
    });

    it("starts an answer without the stream ID only if a stop does not need it", async () => {
      const app = new Application(frontend);
      app.fetch = fetchWithoutStreamId;
      if (name === "AI SDK") return app.create("c");
      await assert.rejects(app.send("c", "Hi"), /lacks the Stream-Id header/);
      assert.deepEqual(await app.handler.messages("c", { tenant: app.user }), []);
    });

    for (const [route, send] of Object.entries({ direct: fetch, "hidden ID": fetchWithoutStreamId })) {
      it(`writes nothing to a chat that is deleted and created again during a stop (${route})`, async () => {
        const mayRefuse = send === fetchWithoutStreamId && name === "TanStack AI";
        for (let requestCount = 0; ; requestCount++) {
          const { app: other, responseId, finish } = await startAnswer();
          const app = new Application(frontend, { user: other.user });
          const replacement = app.replaceChatAfter(requestCount, other, send);
          const outcome = await app.call("POST", `/c${frontend.stopRoute(responseId)}`).catch((error) => error);
          await finish([]);
          if (mayRefuse && outcome instanceof Error) assert.match(outcome.message, /lacks the Stream-Id header/);
          else assert.equal(outcome.status, 204);
          if (!replacement.path) return;
          // A lease counts as a write, because its expiry appends the final message.
          const writes = replacement.acceptedMethods.filter((method) => !["GET", "HEAD"].includes(method));
          assert.deepEqual([...writes, ...app.errors, ...other.errors], [], `after ${requestCount} requests`);
        }
      });
    }

    for (const action of ["stop", "deletion"]) {
      it(`reports a ${action} only if it has ended the answer, whichever request gets a proxy's 404`, async () => {
        for (let requestCount = 0; ; requestCount++) {
          const { app: other, responseId, finish } = await startAnswer();
          const app = new Application(frontend, { user: other.user });
          const proxy = app.misrouteAfter(requestCount);
          const [method, route] = action === "stop" ? ["POST", frontend.stopRoute(responseId)] : ["DELETE", ""];
          const outcome = await app.call(method, `/c${route}`).catch((error) => error);
          await finish(frontend.answerChunks);
          if (outcome instanceof Error) {
            assert.match(outcome.message, /status 404/);
          } else {
            assert.equal(outcome.status, 204);
            const messages = await other.handler.messages("c", { tenant: other.user });
            assert.doesNotMatch(JSON.stringify(messages), /Hello/, `after ${requestCount} requests`);
            if (action === "deletion") assert.deepEqual(await other.listPaths(), []);
          }
          if (!proxy.hasMisrouted) return;
        }
      });
    }

    it("does not take a proxy's 404 for a missing chat or a revoked share", async () => {
      const { app, shareId } = await createSharedChat();
      for (const route of ["GET /c", `GET /shared/${shareId}`, "POST /c/share"]) {
        for (let requestCount = 0; ; requestCount++) {
          const proxy = app.misrouteAfter(requestCount);
          const outcome = await app.call(...route.split(" ")).catch((error) => error);
          if (outcome instanceof Error) {
            assert.match(outcome.message, /status 404/);
          } else {
            assert.equal(outcome.status, 200, `${route} after ${requestCount} requests`);
            assert.notDeepEqual((await outcome.json()).messages, []);
          }
          if (!proxy.hasMisrouted) break;
        }
      }
      app.fetch = fetch;
      await app.readAll(shareId);
    });

    it("stores an answer once, whichever reply of the cluster is lost", async () => {
      for (let lostIndex = 0; ; lostIndex++) {
        const app = new Application(frontend, {
          async *generate() {
            yield* frontend.answerChunks;
          },
        });
        let replyCount = 0;
        app.fetch = async (target, init) => {
          const response = await fetch(target, init);
          if (replyCount++ !== lostIndex) return response;
          await response.body?.cancel();
          throw new TypeError("fetch failed");
        };
        await app.create("c", "Hi");
        app.fetch = fetch;
        const messages = await app.handler.messages("c", { tenant: app.user });
        const texts = messages.flatMap(({ parts }) => parts.map((part) => part.text ?? part.content));
        assert.deepEqual([texts, app.errors], [["Hi", "Hello"], []], `after ${lostIndex} replies`);
        if (replyCount <= lostIndex) return;
      }
    });

    it("lists the chats of every page of the cluster's listing", async () => {
      const app = new Application(frontend);
      for (const id of ["a", "b", "c"]) await app.create(id);
      app.fetch = (target, init) => {
        const paged = new URL(target);
        paged.searchParams.set("limit", "1");
        return fetch(paged, init);
      };
      const ids = (await app.list()).map(({ id }) => id);
      assert.deepEqual(ids.sort(), ["a", "b", "c"]);
    });

    it("wakes the idle polls of different users through one live read, and charges each user", async () => {
      const app = new Application(frontend);
      const users = [app.user, `${app.user}-2`, `${app.user}-3`];
      const routes = [];
      for (const user of users) {
        await (await app.send("c", "Hi", user)).text();
        await app.waitForTasks();
        routes.push(`/c${frontend.idleRoute(await (await app.call("GET", "/c", { user })).json())}`);
      }
      const liveReads = [];
      const chargedUsers = [];
      const areWaiting = new Promise((resolve) => {
        app.fetch = async (target, init) => {
          const response = await fetch(target, init);
          if (String(target).includes("live=")) liveReads.push(target);
          else if (!String(target).includes("tail=")) chargedUsers.push(init.headers.get("stream-user"));
          // Each poll reads at its start, and again once the watch has begun.
          if (chargedUsers.length === 2 * users.length) resolve();
          return response;
        };
      });
      const polls = users.map((user, index) => app.call("GET", routes[index], { user }));
      await areWaiting;
      assert.equal(new Set(chargedUsers).size, users.length);
      const otherProcess = new Application(frontend);
      for (const [index, user] of users.entries()) {
        await otherProcess.handler.updateMessages("c", () => [app.question("New")], { tenant: user });
        const response = await polls[index];
        assert.equal(response.status, 200);
        assert.notEqual(`/c${frontend.idleRoute(await response.json())}`, routes[index]);
      }
      assert.equal(liveReads.length, 1);
    });

    it("rejects the excess requests of visitors, and serves the owner meanwhile", async () => {
      const { app, shareId } = await createSharedChat();
      let resume;
      const isBlocked = new Promise((resolve) => {
        app.beforeNext("HEAD", () => {
          resolve();
          return new Promise((release) => (resume = release));
        });
      });
      const visits = Array.from({ length: 101 }, () => app.call("GET", `/shared/${shareId}`, { user: "" }));
      const rejected = await Promise.race(visits);
      assert.deepEqual([rejected.status, rejected.headers.get("retry-after")], [429, "1"]);
      await isBlocked;
      assert.equal((await app.call("DELETE", "/c/share")).status, 204);
      resume();
      await Promise.all(visits);
      await app.readAll(await app.share("c"));
    });

    const fixtureName = `typescript_${frontend.format}`;
    for (const [kind, records] of Object.entries(readFixture("newer.json")[frontend.format])) {
      it(`refuses a ${kind} in a newer format, and changes nothing`, async () => {
        const app = new Application(frontend);
        const path = await app.restore(readFixture(`${fixtureName}.v1.json`));
        await cluster.request("POST", path, { body: JSON.stringify(records) });
        const methods = app.recordRequests();
        const responses = [await app.send("chat", "By train?")];
        for (const route of frontend.readRoutes) responses.push(await app.call("GET", `/chat${route}`));
        for (const response of responses) {
          assert.equal(response.status, 503);
          assert.match(await response.text(), /stored in format version 2/);
        }
        await assert.rejects(app.replaceMessages("chat", "Hi"), /stored in format version 2/);
        const writes = methods.filter((method) => !["GET", "HEAD", undefined].includes(method));
        assert.deepEqual(writes, []);
      });
    }

    for (const status of [429, 503]) {
      it(`reports a ${status} of the cluster instead of a success or a missing chat`, async () => {
        const { app, shareId } = await createSharedChat();
        app.fetch = async () => new Response(null, { status, headers: { "retry-after": "3600" } });
        const routes = ["GET /", "GET /c", `GET /shared/${shareId}`, "POST /c/share", "DELETE /c/share", "DELETE /c"];
        for (const route of routes) {
          const response = await app.call(...route.split(" "));
          assert.deepEqual([response.status, response.headers.get("retry-after")], [status, "3600"], route);
        }
        assert.equal(app.errors.length, status === 503 ? routes.length : 0);
      });
    }
  });
}
