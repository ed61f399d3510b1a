// The rules that both chat handlers share, against a real node: sharing, isolation, deletion and error responses.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { Cluster, tenantPrefix } from "durable-streams-cluster/server";
import { createChatHandler as createAiSdkHandler } from "durable-streams-cluster/server/ai-sdk";
import { createChatHandler as createTanStackHandler } from "durable-streams-cluster/server/tanstack";

const [url] = process.argv.slice(2);
const cluster = new Cluster({ url });
const SECRET_START = "share_".length;
const SECRET_END = SECRET_START + 32;

const FRONTENDS = {
  "AI SDK": {
    createHandler: createAiSdkHandler,
    textPart: (text) => ({ type: "text", text }),
    readRoutes: ["", "/stream", "/changes?after="],
    sendPath: () => "",
    stopRoute: `/stop?response_id=${"0".repeat(32)}`,
  },
  "TanStack AI": {
    createHandler: createTanStackHandler,
    textPart: (content) => ({ type: "text", content }),
    readRoutes: ["", "/events?offset=-1"],
    sendPath: (id) => `/${encodeURIComponent(id)}`,
    stopRoute: `/stop/${"0".repeat(32)}`,
  },
};

const secretOf = (shareId) => shareId.slice(SECRET_START, SECRET_END);
const forge = (secret, name) => `share_${secret}${Buffer.from(JSON.stringify(name)).toString("base64url")}`;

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
    await Promise.all(this.#tasks);
  }

  replaceMessages(id, text) {
    return this.handler.updateMessages(id, () => [this.question(text)], { user: this.user });
  }

  list() {
    return this.handler.listChats({ user: this.user });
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

  /** Return everything that a visitor can read with an ID. */
  async readAll(id, user = "") {
    let text = "";
    for (const route of this.#frontend.readRoutes) {
      const response = await this.call("GET", `/${id}${route}`, { user });
      assert.ok(response.ok, `${route}: ${response.status}`);
      assert.match(response.headers.get("cache-control"), /no-store/);
      text += await response.text();
    }
    return text;
  }

  async assertRefused(id, status = 404) {
    for (const route of this.#frontend.readRoutes) {
      const response = await this.call("GET", `/${id}${route}`, { user: "" });
      assert.equal(response.status, status, `${id}${route}`);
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

  describe(name, () => {
    it("shows the owner's chat to every holder of its share ID", async () => {
      const app = new Application(frontend, { user: `a/${crypto.randomUUID()}` });
      const id = "ü/???>>>";
      await app.create(id, "Published");
      const shareId = await app.share(id);
      for (const user of ["", "bob", app.user]) assert.match(await app.readAll(shareId, user), /Published/);
    });

    it("refuses a secret that differs in any digit", async () => {
      const { app, shareId } = await createSharedChat();
      for (let index = SECRET_START; index < SECRET_END; index++) {
        const digit = shareId[index] === "0" ? "1" : "0";
        await app.assertRefused(shareId.slice(0, index) + digit + shareId.slice(index + 1));
      }
    });

    it("opens no other chat with a valid secret, and no chat without a secret", async () => {
      const { app, shareId } = await createSharedChat();
      const { app: other } = await createSharedChat();
      await app.create("private");
      await app.create("shared");
      await app.share("shared");
      assert.equal(forge(secretOf(shareId), [app.user, "c"]), shareId);
      const targets = [
        [app.user, "private"],
        [app.user, "shared"],
        [app.user, "missing"],
        [other.user, "c"],
      ];
      for (const target of targets) {
        await app.assertRefused(forge(secretOf(shareId), target));
        await app.assertRefused(forge("0".repeat(32), target));
        await app.assertRefused(forge("", target), 401);
      }
    });

    it("refuses a share ID whose name is malformed", async () => {
      const { app, shareId } = await createSharedChat();
      for (const target of [["u".repeat(5000), "c"], [1, 2], [app.user], null]) {
        await app.assertRefused(forge(secretOf(shareId), target));
      }
    });

    it("changes nothing through a share ID", async () => {
      const { app, shareId } = await createSharedChat();
      const before = await app.readAll(shareId);
      const writes = [
        ["POST", frontend.stopRoute],
        ["POST", "/share"],
        ["DELETE", "/share"],
        ["DELETE", ""],
      ];
      for (const user of ["", "bob", app.user]) {
        const expected = user ? 403 : 401;
        assert.equal((await app.send(shareId, "Mine", user)).status, expected);
        for (const [method, route] of writes) {
          assert.equal((await app.call(method, `/${shareId}${route}`, { user })).status, expected);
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
      await app.assertRefused(shareId);
    });

    it("refuses the share ID of a deleted chat, also if its chat ID is used again", async () => {
      const { app, shareId } = await createSharedChat();
      await app.call("DELETE", "/c");
      await app.assertRefused(shareId);
      assert.equal((await app.call("DELETE", "/c/share")).status, 204);
      await app.create("c");
      await app.share("c");
      await app.assertRefused(shareId);
    });

    it("refuses a read during which the share ID is revoked", async () => {
      const { app } = await createSharedChat();
      for (const route of frontend.readRoutes) {
        const shareId = await app.share("c");
        app.beforeNext("GET", () => app.call("DELETE", "/c/share"));
        assert.equal((await app.call("GET", `/${shareId}${route}`, { user: "" })).status, 404, route);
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
      await app.assertRefused("c", 401);
      assert.equal((await app.call("GET", "", { user: "" })).status, 401);
      const other = new Application(frontend, { user: app.user.slice(0, -1) });
      assert.deepEqual(await other.list(), []);
      assert.equal((await other.call("POST", "/c/share")).status, 404);
      assert.doesNotMatch(await (await other.call("GET", "/c")).text(), /Private/);
      await other.call("DELETE", "/c/share");
      await other.call("DELETE", "/c");
      assert.match(await app.readAll(shareId), /Private/);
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
      async function listPaths() {
        const response = await cluster.request("GET", "", { query: { prefix } });
        return (await response.json()).streams.map(({ path }) => path);
      }
      await app.create("c2");
      await app.create("c/-/2");
      const kept = await listPaths();
      await app.create("c");
      // The cluster deletes at most 100 streams in one request.
      await Promise.all(Array.from({ length: 101 }, (_, index) => cluster.request("PUT", `${prefix}c/-/${index}`)));
      assert.equal((await app.call("DELETE", "/c")).status, 204);
      assert.deepEqual(await listPaths(), kept);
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

    for (const status of [429, 503]) {
      it(`reports a ${status} of the cluster instead of a success or a missing chat`, async () => {
        const { app, shareId } = await createSharedChat();
        app.fetch = async () => new Response(null, { status, headers: { "retry-after": "3600" } });
        const routes = ["GET /", "GET /c", `GET /${shareId}`, "POST /c/share", "DELETE /c/share", "DELETE /c"];
        for (const route of routes) {
          const response = await app.call(...route.split(" "));
          assert.deepEqual([response.status, response.headers.get("retry-after")], [status, "3600"], route);
        }
        assert.equal(app.errors.length, status === 503 ? routes.length : 0);
      });
    }
  });
}
