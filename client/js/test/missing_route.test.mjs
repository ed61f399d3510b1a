// Tests of each client behind a reverse proxy that has no route, against scripted responses in virtual time.
import assert from "node:assert/strict";
import { afterEach, beforeEach, describe, it, mock } from "node:test";
import { connect } from "durable-streams-cluster";
import { Cluster, proxyFetch } from "durable-streams-cluster/server";
import { ChatRoutes } from "../ai-sdk/routes.js";
import { MissingRouteDetector } from "../connection/missing-route.js";
import { toRefusal } from "../server/chats/errors.js";
import { Backend } from "../tanstack/backend.js";
import { DocumentClient } from "../yjs/requests.js";

const ROOT = "http://a/v1/stream/";
const bareNotFound = () => new Response("404 page not found\n", { status: 404 });

/** The headers of an append, and whether repeating it is safe. */
const APPENDS = [
  [{}, false],
  [{ "If-Match": "*" }, false],
  [{ "Stream-Closed": "false" }, false],
  [{ "Stream-Expected-Id": "1" }, false],
  [{ "Producer-Id": "p", "Producer-Epoch": "0", "Producer-Seq": "0" }, true],
  [{ "Stream-Seq": "1" }, true],
  [{ "If-Match": '"0"' }, true],
  [{ "Stream-Expected-Offset": "0" }, true],
  [{ "Stream-Closed": "true" }, true],
];

let stop;

beforeEach(() => {
  mock.timers.enable({ apis: ["setTimeout", "setInterval", "Date"] });
  stop = new AbortController();
});

afterEach(async () => {
  stop.abort();
  await advance(6000);
  mock.timers.reset();
});

/** Advance the virtual time, and let promises settle after each step. */
async function advance(durationMs = 0) {
  await new Promise(setImmediate);
  for (let leftMs = durationMs; leftMs > 0; leftMs -= 100) {
    mock.timers.tick(100);
    await new Promise(setImmediate);
  }
}

/** Return an object that gets the `value` or the `error` of a promise. */
function observe(promise) {
  const outcome = {};
  promise.then(
    (value) => Object.assign(outcome, { value }),
    (error) => Object.assign(outcome, { error }),
  );
  return outcome;
}

/** A reverse proxy in front of a scripted server. */
class ReverseProxy {
  hasRoute = true;

  constructor(serve) {
    this.fetch = async (url, init) => (this.hasRoute ? serve(new URL(url, ROOT), init) : bareNotFound());
  }

  async removeRouteFor(durationMs) {
    this.hasRoute = false;
    await advance(durationMs);
    this.hasRoute = true;
  }
}

/** Respond like a node. Each multiplexed response has one page for each stream, and then ends. */
function serveNode(url, { headers, body }) {
  if (url.search !== "?live=sse") {
    const isAsked = new Headers(headers).has("stream-deployment");
    return Response.json([], { headers: isAsked ? { "stream-deployment": "d" } : {} });
  }
  const events = JSON.parse(body).streams.flatMap(({ id }) => [
    `event: open\ndata:{"contentType":"application/json"}\nid:${id}\n\n`,
    `event: data\ndata:[1]\nid:${id}\n\n`,
    `event: control\ndata:{"streamNextOffset":"1"}\nid:${id}\n\n`,
  ]);
  return new Response(events.join(""), { headers: { "content-type": "text/event-stream" } });
}

describe("MissingRouteDetector", () => {
  function createDetector() {
    const detector = new MissingRouteDetector();
    detector.confirmServer();
    return detector;
  }

  /** Send a request every 10 seconds, and return the time until its bare 404 is reported. */
  function measureOutageMs(detector, between = () => {}) {
    const startMs = Date.now();
    while (detector.detect("GET", `/s?at=${Date.now()}`, bareNotFound()) && Date.now() - startMs < 600_000) {
      mock.timers.tick(10_000);
      between();
    }
    return Date.now() - startMs;
  }

  for (const [status, headers, isBare] of [
    [404, {}, true],
    [404, { "content-type": "text/html", "cache-control": "no-cache" }, true],
    [404, { "content-type": "application/jsonl" }, true],
    [404, { "content-type": "Application/JSON; charset=utf-8" }, false],
    [404, { "content-type": "application/problem+json" }, false],
    [404, { "content-type": "text/plain", "cache-control": "private, No-Store" }, false],
    [403, {}, false],
  ]) {
    it(`${isBare ? "detects" : "ignores"} status ${status} with ${JSON.stringify(headers)}`, () => {
      assert.equal(createDetector().detect("GET", "/s", new Response(null, { status, headers })), isBare);
    });
  }

  it("reports a 404 after 60 seconds, although other requests succeed", () => {
    const detector = createDetector();
    function sendOthers() {
      detector.detect("HEAD", "/s", new Response());
      detector.detect("GET", "/other", new Response());
    }
    assert.equal(measureOutageMs(detector, sendOthers), 60_000);
  });

  it("keeps reporting a 404 until the request gets another response or pauses for five minutes", () => {
    const detector = createDetector();
    measureOutageMs(detector);
    mock.timers.tick(299_000);
    assert.equal(measureOutageMs(detector), 0);
    detector.detect("GET", "/s", new Response(null, { status: 502 }));
    assert.equal(measureOutageMs(detector), 60_000);
    mock.timers.tick(300_000);
    assert.equal(measureOutageMs(detector), 60_000);
  });

  it("does not count an earlier outage in which the request was not repeated", () => {
    const detector = createDetector();
    detector.detect("GET", "/s", bareNotFound());
    mock.timers.tick(60_000);
    assert.equal(measureOutageMs(detector), 60_000);
  });

  it("remembers at most 10,000 requests", () => {
    const detector = createDetector();
    measureOutageMs(detector);
    const response = bareNotFound();
    for (let index = 0; index < 10_000; index++) detector.detect("GET", `/${index}`, response);
    assert.equal(measureOutageMs(detector), 60_000);
  });
});

describe("connect", () => {
  /** Return a connection on which a live read has succeeded and ended. */
  async function connectAndRead(proxy) {
    const connection = connect({ url: ROOT, fetch: proxy.fetch, onRetry() {} });
    const events = connection.followStream("s");
    const first = events.next();
    await advance(100);
    await first;
    await events.return();
    return connection;
  }

  const follow = (connection) => observe(connection.followStream("s", { signal: stop.signal }).next());

  it("reports a 404 at once before the server has responded", async () => {
    const outcome = follow(connect({ url: ROOT, fetch: async () => bareNotFound() }));
    await advance(100);
    assert.equal(outcome.error.status, 404);
  });

  it("continues a live read and the first request of a job after an outage", async () => {
    const proxy = new ReverseProxy(serveNode);
    const connection = await connectAndRead(proxy);
    const outage = proxy.removeRouteFor(50_000);
    const read = follow(connection);
    const job = observe(connection.followJob("j", { signal: stop.signal }).next());
    await outage;
    await advance(6000);
    assert.deepEqual(read.value.value.data, [1]);
    assert.deepEqual(job.value.value.messages, [1]);
  });

  it("ends a live read if the 404 persists", async () => {
    const proxy = new ReverseProxy(serveNode);
    const connection = await connectAndRead(proxy);
    const outcome = follow(connection);
    await proxy.removeRouteFor(70_000);
    assert.equal(outcome.error.status, 404);
  });

  it("ends the long polls of fetch if the 404 persists, although they fall back to plain requests", async () => {
    const proxy = new ReverseProxy(serveNode);
    const connection = await connectAndRead(proxy);
    async function pollUntilRefused() {
      for (;;) {
        const { status } = await connection.fetch(`${ROOT}s?offset=1&live=long-poll`, { signal: stop.signal });
        if (status !== 502) return status;
        await new Promise((resolve) => setTimeout(resolve, 1000));
      }
    }
    const outcome = observe(pollUntilRefused());
    await proxy.removeRouteFor(130_000);
    assert.deepEqual(outcome, { value: 404 });
  });

  it("repeats a Yjs update, which has no producer headers", async () => {
    const accept = () => new Response(null, { status: 204, headers: { "stream-next-offset": "1" } });
    const proxy = new ReverseProxy((url, init) => (url.pathname.includes("/yjs/") ? accept() : serveNode(url, init)));
    const document = new DocumentClient(await connectAndRead(proxy), "service", "name", () => {});
    const outage = proxy.removeRouteFor(3000);
    const outcome = observe(document.append(new Uint8Array([1])));
    await outage;
    await advance(6000);
    document.stop();
    assert.deepEqual(outcome, { value: undefined });
  });

  it("returns a 502 for an append only if it can be repeated", async () => {
    const proxy = new ReverseProxy(serveNode);
    const connection = await connectAndRead(proxy);
    proxy.hasRoute = false;
    for (const [headers, isRepeatable] of APPENDS) {
      const { status } = await connection.fetch(`${ROOT}s`, { method: "post", headers, body: "1" });
      assert.equal(status, isRepeatable ? 502 : 404, JSON.stringify(headers));
    }
  });
});

describe("Cluster", () => {
  async function createUsedCluster(proxy) {
    const cluster = new Cluster({ url: ROOT, fetch: proxy.fetch });
    await cluster.request("GET", "s");
    return cluster;
  }

  it("reports the 404 of another server at once", async () => {
    const proxy = new ReverseProxy(() => Response.json([]));
    const cluster = await createUsedCluster(proxy);
    proxy.hasRoute = false;
    await assert.rejects(cluster.request("GET", "s", { timeoutMs: 0 }), { status: 404 });
  });

  it("repeats every request except an append that could be stored twice", async () => {
    const proxy = new ReverseProxy(serveNode);
    const cluster = await createUsedCluster(proxy);
    const requests = [
      ...["GET", "HEAD", "PUT", "PATCH", "DELETE"].map((method) => [method, "s", {}, true]),
      ...APPENDS.map((append) => ["POST", "s", ...append]),
      ["POST", "__ds/subscriptions/s/claim", {}, true],
      ["POST", "a/__ds/s", {}, false],
    ];
    for (const [method, path, headers, isRepeatable] of requests) {
      const outcome = observe(cluster.request(method, path, { headers }));
      await proxy.removeRouteFor(3000);
      await advance(1000);
      const { status } = outcome.value ?? outcome.error;
      assert.equal(status, isRepeatable ? 200 : 404, `${method} ${path} ${JSON.stringify(headers)}`);
    }
  });

  it("reports a 404 that persists", async () => {
    const proxy = new ReverseProxy(serveNode);
    const cluster = await createUsedCluster(proxy);
    const outcome = observe(cluster.request("GET", "s", { timeoutMs: Infinity, signal: stop.signal }));
    await proxy.removeRouteFor(62_000);
    assert.equal(outcome.error.status, 404);
  });

  it("continues a live read that starts during an outage", async () => {
    const proxy = new ReverseProxy(serveNode);
    const cluster = await createUsedCluster(proxy);
    const events = cluster.connect({ onRetry() {} }).followStream("s", { signal: stop.signal });
    const outcome = observe(events.next());
    await proxy.removeRouteFor(3000);
    await advance(6000);
    assert.deepEqual(outcome.value.value.data, [1]);
  });
});

it("proxyFetch resumes a response whose first read falls into an outage", async () => {
  const proxy = new ReverseProxy((_url, { method }) => {
    if (method === "POST")
      return new Response(null, { status: 201, headers: { location: "r", "upstream-status": 200 } });
    return new Response("Hello", { headers: { "stream-next-offset": "1", "stream-closed": "true" } });
  });
  const response = await proxyFetch({ url: "http://a/v1/proxy", secret: "s", fetch: proxy.fetch })("http://model");
  const outage = proxy.removeRouteFor(3000);
  const outcome = observe(response.text());
  await outage;
  await advance(1000);
  assert.deepEqual(outcome, { value: "Hello" });
});

const PAGES = {
  "an AI SDK page"(fetch) {
    const routes = new ChatRoutes({ id: "c", fetch });
    const toStatus = (error) => error.statusCode;
    return { load: () => routes.load("").catch(toStatus), stop: () => routes.stop("r").catch(toStatus) };
  },
  "a TanStack AI page"(fetch) {
    const backend = new Backend("/api/chat/c", { fetch });
    const toStatus = (error) => error.status;
    return { load: () => backend.loadHistory().catch(toStatus), stop: () => backend.stop("r").catch(toStatus) };
  },
};

for (const [name, openPage] of Object.entries(PAGES)) {
  describe(name, () => {
    const serveHistory = () => Response.json({ keep: 0, messages: [] });

    it("gets a 404 at once before the backend has responded", async () => {
      assert.equal(await openPage(async () => bareNotFound()).load(), 404);
    });

    it("gets a 502 for 60 seconds of each outage", async () => {
      const proxy = new ReverseProxy(serveHistory);
      const page = openPage(proxy.fetch);
      for (let outage = 0; outage < 2; outage++) {
        proxy.hasRoute = true;
        await page.load();
        proxy.hasRoute = false;
        assert.equal(await page.load(), 502);
        mock.timers.tick(59_000);
        assert.equal(await page.load(), 502);
        mock.timers.tick(1000);
        assert.equal(await page.load(), 404);
        assert.equal(await page.stop(), 502);
      }
    });

    it("gets the 404 with which beforeSend refuses a request", async () => {
      const responses = [serveHistory(), toRefusal(bareNotFound())];
      const page = openPage(async () => responses.shift());
      await page.load();
      assert.equal(await page.load(), 404);
    });
  });
}
