// Tests of the module against a scripted server, in virtual time.
import assert from "node:assert/strict";
import { setMaxListeners } from "node:events";
import { afterEach, beforeEach, mock, test } from "node:test";
import { connect, getJob } from "durable-streams-cluster";
import { directFetch } from "durable-streams-cluster/ai-sdk";
import { chatConnection } from "durable-streams-cluster/tanstack";

const A = "http://a/v1/stream/";
const B = "http://b/v1/stream/";
const JSON_FORMAT = { contentType: "application/json" };
const network = new EventTarget();
globalThis.addEventListener = network.addEventListener.bind(network);
globalThis.removeEventListener = network.removeEventListener.bind(network);

// The mock timers do not cover this function. A real timeout could fire during a later test, and clear an obsolete mock
// timer. Node.js would then remove one of that test's timers instead.
mock.method(AbortSignal, "timeout", (delayMs) => {
  const controller = new AbortController();
  setTimeout(() => controller.abort(new DOMException("The operation has timed out.", "TimeoutError")), delayMs);
  return controller.signal;
});

/** The requests that the module has sent, oldest first. */
let requests;
let stop;

beforeEach(() => {
  mock.timers.enable({ apis: ["setTimeout", "setInterval", "Date"] });
  requests = [];
  stop = new AbortController();
  setMaxListeners(1000, stop.signal);
});

afterEach(async () => {
  stop.abort();
  await advance(6000);
  mock.timers.reset();
  assert.ok(requests.every((request) => !request.isMultiplexed || request.init.signal.aborted));
});

/** Advance the virtual time, and let promises settle after each step. */
async function advance(durationMs = 0) {
  await new Promise(setImmediate);
  for (let leftMs = durationMs; leftMs > 0; leftMs -= 50) {
    mock.timers.tick(Math.min(leftMs, 50));
    await new Promise(setImmediate);
  }
}

/** A request that the test answers. */
class Exchange {
  constructor(url, init) {
    Object.assign(this, { url, init, isMultiplexed: url.endsWith("/?live=sse") });
    this.authorization = new Headers(init?.headers).get("authorization");
    this.entries = this.isMultiplexed && JSON.parse(init.body);
    this.response = new Promise((resolve, reject) => Object.assign(this, { resolve, reject }));
    init?.signal?.addEventListener("abort", () => this.cut());
  }

  respond(status) {
    this.resolve(new Response(null, { status }));
    return advance();
  }

  write(text) {
    if (!this.body) {
      const body = new ReadableStream({ start: (controller) => (this.body = controller) });
      this.resolve(new Response(body, { headers: { "content-type": "text/event-stream" } }));
    }
    this.body.enqueue(typeof text === "string" ? new TextEncoder().encode(text) : text);
    return advance();
  }

  /** Send an event of the entry with this URL. `subject` may also be a prefix, a space and a stream. */
  send(subject, event, data = {}) {
    const [url, ...stream] = subject.split(" ");
    const isSubject = (entry) => entry.url === url || entry.url === `${url}?data_encoding=base64`;
    const { id } = [...this.entries.streams, ...this.entries.prefixes].find(isSubject);
    const text = typeof data === "string" ? data : JSON.stringify(data);
    return this.write(`event: ${event}\ndata:${text.replaceAll("\n", "\ndata:")}\nid:${[id, ...stream].join(" ")}\n\n`);
  }

  async sendPage(subject, data, offset, fields = {}) {
    if (data) await this.send(subject, "data", data);
    await this.send(subject, "control", { streamNextOffset: offset, upToDate: true, ...fields });
  }

  async start(subject, format = JSON_FORMAT) {
    await this.send(subject, "open", format);
    await this.sendPage(subject, "", "0");
  }

  /** Let time pass while the server sends only its comments. */
  async keepAlive(durationMs) {
    for (let leftMs = durationMs; leftMs > 0; leftMs -= 5000) {
      await this.write(": keep-alive\n\n");
      await advance(5000);
    }
  }

  cut() {
    this.reject(new TypeError("network error"));
    this.body?.error(new TypeError("network error"));
    return advance();
  }
}

const fetch = (url, init) => requests[requests.push(new Exchange(url, init)) - 1].response;

/** Return the list to which the events of an iterator, and its error, are added. */
function collectFrom(iterator) {
  const events = [];
  (async () => {
    for await (const event of iterator) events.push(event);
  })().catch((error) => events.push(error));
  return events;
}

function open(options = {}) {
  const states = [];
  const onStateChange = (state) => states.push(state);
  const connection = connect({ url: A, fetch, onRetry: () => {}, onStateChange, ...options });
  return {
    ...connection,
    states,
    read(url, init) {
      const response = connection.fetch(new URL(A + url), { signal: stop.signal, ...init });
      response.catch(() => {}); // The reads that are still pending are aborted after the test.
      return response;
    },
    collect: (prefix, extra) => collectFrom(connection.follow(prefix, { signal: stop.signal, ...extra })),
    collectStream: (path, offset) => collectFrom(connection.followStream(path, { signal: stop.signal, offset })),
  };
}

/** Wait for the next request and return it. */
async function nextRequest() {
  const count = requests.length;
  for (let waitedMs = 0; requests.length === count; waitedMs += 50) {
    assert.ok(waitedMs < 60_000, "no request was sent");
    await advance(50);
  }
  return requests.at(-1);
}

const offsets = (request) => request.entries.streams.map(({ url, offset }) => `${url}@${offset}`);
const payloads = (text) => [...text.matchAll(/event: data\ndata: (.*)\n/g)].map((match) => match[1]);

test("200 readers that arrive over a second cause few requests", async () => {
  const { read } = open();
  for (let number = 0; number < 200; number++) {
    read(`s${number}?live=sse&offset=0&cursor=1`);
    await advance(5);
    await requests.at(-1)?.write(": keep-alive\n\n");
  }
  await advance(500);
  assert.ok(requests.length <= 3);
  assert.equal(offsets(requests.at(-1)).length, 200);
  assert.equal(offsets(requests.at(-1))[7], "s7@0");
});

test("the first read opens its request at once", async () => {
  open().read("a?live=sse");
  await advance();
  await advance(1);
  assert.equal(requests.length, 1);
});

test("a new read waits for the pending response instead of aborting it", async () => {
  const { read } = open();
  read("a?live=sse");
  const first = await nextRequest();
  read("b?live=sse");
  await advance(2000);
  assert.equal(requests.length, 1);
  await first.start("a");
  assert.deepEqual(offsets(await nextRequest()), ["a@0", "b@undefined"]);
});

test("discards data whose control event was cut off, and resumes within the same response", async () => {
  const response = open().read("a?live=sse&offset=-1");
  let request = await nextRequest();
  await request.start("a");
  const text = (await response).text();
  await request.sendPage("a", "[1]", "1");
  await request.send("a", "data", "[2]");
  await request.cut();
  request = await nextRequest();
  assert.deepEqual(offsets(request), ["a@1"]);
  await request.sendPage("a", "", "1");
  await request.sendPage("a", "[2]", "2", { streamClosed: true });
  assert.deepEqual(payloads(await text), ["[1]", "[2]"]);
});

test("parses events that arrive byte by byte, and ignores unknown ones", async () => {
  const response = open().read("a?live=sse");
  const request = await nextRequest();
  await request.start("a", { contentType: "text/plain" });
  const text = (await response).text();
  const events = "event: future\ndata:?\nid:0\n\nevent: data\ndata:  é\ndata:\ndata:b\nid:0\n\n";
  for (const byte of new TextEncoder().encode(events)) await request.write(Uint8Array.of(byte));
  await request.sendPage("a", "", "1", { streamClosed: true });
  assert.ok((await text).includes("event: data\ndata:  é\ndata: \ndata: b\n\n"));
});

for (const lineEnd of ["\r\n", "\r"]) {
  for (const chunkSize of [1, 1000]) {
    test(`parses lines that end with ${JSON.stringify(lineEnd)} in chunks of ${chunkSize} bytes`, async () => {
      const response = open().read("a?live=sse");
      const request = await nextRequest();
      await request.start("a", { contentType: "text/plain" });
      const text = (await response).text();
      const control = 'event: control\ndata:{"streamNextOffset":"1","streamClosed":true}\nid:0\n\n';
      const events = `event: data\ndata:a\ndata:\ndata:b\nid:0\n\n${control}`.replaceAll("\n", lineEnd);
      for (let start = 0; start < events.length; start += chunkSize) {
        request.write(events.slice(start, start + chunkSize));
        request.write("");
      }
      assert.ok((await text).includes("event: data\ndata: a\ndata: \ndata: b\n\n"));
    });
  }
}

test("consecutive long-polls share one subscription and get the exact bytes", async () => {
  const { read } = open();
  const url = "a?data_encoding=base64";
  const first = read("a?live=long-poll&offset=0");
  const request = await nextRequest();
  await request.start(url, { contentType: "text/plain", encoding: "base64" });
  await request.sendPage(url, btoa("a\r\n"), "1", { streamCursor: "7" });
  await request.sendPage(url, btoa("b\r"), "2");
  assert.equal(await (await first).text(), "a\r\n");
  assert.equal((await first).headers.get("stream-cursor"), "7");
  assert.equal(await (await read("a?live=long-poll&offset=1&cursor=7")).text(), "b\r");

  const idle = read("a?live=long-poll&offset=2");
  await request.keepAlive(30_000);
  assert.deepEqual([(await idle).status, (await idle).headers.get("stream-next-offset")], [204, "2"]);
  const last = read("a?live=long-poll&offset=2");
  await request.sendPage(url, "", "2", { streamClosed: true });
  assert.equal((await last).headers.get("stream-closed"), "true");
  assert.equal(requests.length, 1);
});

test("an SSE response ends after its lifetime, and a read that is not continued is released", async () => {
  const response = open().read("a?live=sse");
  const request = await nextRequest();
  await request.start("a");
  await request.keepAlive(30_000);
  await advance(5000);
  await (await response).text();
  assert.ok(request.init.signal.aborted);
});

test("an error reaches only its reader, as a status", async () => {
  const { read } = open();
  const [missing, deleted] = [read("missing?live=sse"), read("deleted?live=sse"), read("other?live=sse")];
  const request = await nextRequest();
  await request.send("missing", "error", { status: 404, code: "not_found", message: "m", retrying: false });
  assert.equal((await missing).status, 404);
  assert.deepEqual(await (await missing).json(), { error: { code: "not_found", message: "m" } });
  await request.start("deleted");
  await request.send("deleted", "error", { status: 410, retrying: false });
  await (await deleted).text();
  assert.ok(!request.init.signal.aborted);
  const again = read("deleted?live=sse&offset=0");
  await (await nextRequest()).send("deleted", "error", { status: 410, retrying: false });
  assert.equal((await again).status, 410);
});

test("an abort fails the response with its reason, and reopens only if the stream stays busy", async () => {
  const { read } = open();
  const pause = new AbortController();
  const [response] = [read("a?live=sse", { signal: pause.signal }), read("b?live=sse")];
  const request = await nextRequest();
  await request.start("a");
  pause.abort("PAUSE_STREAM");
  await assert.rejects((await response).text(), (reason) => reason === "PAUSE_STREAM");
  await advance(1000);
  assert.equal(requests.length, 1);
  await request.send("a", "data", "x".repeat(2 << 20));
  assert.deepEqual(offsets(requests[1]), ["b@undefined"]);
});

test("a consumer that does not read is suspended, and later resumes without a gap", async () => {
  const { read } = open();
  const [response] = [read("a?live=sse"), read("b?live=sse")];
  const request = await nextRequest();
  await request.start("a");
  for (const offset of "1234") await request.sendPage("a", offset.repeat(600_000), offset);
  const text = (await response).text();
  const resumed = await nextRequest();
  assert.deepEqual(offsets(resumed), ["b@undefined", "a@3"]);
  await resumed.sendPage("a", "4", "4", { streamClosed: true });
  assert.equal(
    payloads(await text).reduce((firsts, payload) => firsts + payload[0], ""),
    "1234",
  );
});

test("readers with different credentials never share a request", async () => {
  const { read } = open({ token: () => "default" });
  read("a?live=sse");
  read("b?live=sse", { headers: { Authorization: "Bearer own" } });
  read("c?live=sse&access_token=query");
  await advance(100);
  const sent = requests.map((request) => `${request.authorization}: ${offsets(request)}`).sort();
  assert.deepEqual(sent, ["Bearer default: a@undefined", "Bearer own: b@undefined", "Bearer query: c@undefined"]);
});

test("the token goes only to streams and Yjs documents", async () => {
  const { fetch } = open({ token: () => "t" });
  const urls = [`${A}a`, "http://a/v1/yjs/s/docs/d", `${A}/evil/a`, `${A}../admin`, `${B}a?live=sse`];
  for (const url of urls) {
    fetch(url);
    await advance();
  }
  assert.deepEqual(
    requests.map((request) => request.url),
    urls,
  );
  assert.deepEqual(
    requests.map((request) => Boolean(request.authorization)),
    [true, true, true, false, false],
  );
});

test("live=true means long-poll for a Yjs document and SSE for its awareness", async () => {
  const { read } = open();
  read("../yjs/s/docs/d?live=true&offset=1");
  read("../yjs/s/docs/d?awareness=default&live=true&offset=now");
  const expected = ["../yjs/s/docs/d?data_encoding=base64@1", "../yjs/s/docs/d?awareness=default@now"];
  assert.deepEqual(offsets(await nextRequest()), expected);
});

test("concurrent 401 responses renew the token once, and a second 401 is final only for a plain request", async () => {
  let tokens = 0;
  const { read, fetch, collect } = open({ token: async () => `t${++tokens}` });
  const events = collect("p/");
  read("a?live=sse");
  await nextRequest();
  const write = fetch(new Request(`${A}a`, { method: "POST", body: "x" }));
  await nextRequest();
  await requests[0].respond(401);
  await requests[1].respond(401);
  assert.deepEqual(
    requests.slice(2).map((request) => request.authorization),
    ["Bearer t2", "Bearer t2"],
  );
  assert.equal(new TextDecoder().decode(requests[3].init.body), "x");
  await requests[3].respond(401);
  await requests[2].respond(401);
  assert.equal((await write).status, 401);
  assert.equal((await nextRequest()).authorization, "Bearer t3");
  assert.deepEqual(events, []);
});

const FORBIDDEN = { status: 403, code: "forbidden" };

test("a forbidden read is repeated once with a new token", async () => {
  let tokens = 0;
  const { collectStream } = open({ token: () => `t${++tokens}` });
  const shared = collectStream("shared");
  const secret = collectStream("secret");
  const first = await nextRequest();
  await first.send("shared", "error", FORBIDDEN);
  const second = await nextRequest();
  assert.equal(second.authorization, "Bearer t2");
  await second.send("shared", "open", JSON_FORMAT);
  await second.sendPage("shared", "[1]", "1");
  await second.send("secret", "error", FORBIDDEN);
  await (await nextRequest()).send("secret", "error", FORBIDDEN);
  assert.deepEqual(shared[0].data, [1]);
  assert.equal(secret[0].status, 403);
  assert.equal(tokens, 3);
});

test("a request with the old token cannot end a read whose token has been renewed", async () => {
  let resolveToken;
  const token = mock.fn(
    () => new Promise((resolve) => (resolveToken = resolve)),
    () => "t1",
    { times: 1 },
  );
  const { collectStream } = open({ token });
  const shared = collectStream("shared");
  await (await nextRequest()).send("shared", "error", FORBIDDEN);
  collectStream("other");
  const stale = await nextRequest();
  resolveToken("t2");
  await advance();
  assert.ok(stale.init.signal.aborted);
  assert.equal((await nextRequest()).authorization, "Bearer t2");
  assert.deepEqual(shared, []);
});

test("a forbidden request is repeated once, and a failed renewal keeps the previous token", async () => {
  const token = mock.fn(
    () => Promise.reject(new Error("the backend is down")),
    () => "t1",
    { times: 1 },
  );
  const { read } = open({ token });
  const write = read("a", { method: "POST", body: "x" });
  await (await nextRequest()).respond(403);
  await requests[1].respond(403);
  assert.equal((await write).status, 403);
  assert.deepEqual(
    requests.map((request) => request.authorization),
    ["Bearer t1", "Bearer t1"],
  );
  assert.equal(token.mock.callCount(), 2);
});

test("a silent live read reconnects within 15 seconds", async () => {
  open().collectStream("a");
  await (await nextRequest()).start("a");
  await advance(15_000);
  assert.equal(requests.length, 2);
});

test("a catch-up read fails if its response or its body is silent", async () => {
  const { read } = open();
  const unanswered = read("a");
  const stalled = read("b").then((response) => response.text());
  stalled.catch(() => {});
  await advance();
  await requests[1].write("partial");
  await advance(15_000);
  await assert.rejects(stalled, TypeError);
  await advance(5000);
  await assert.rejects(unanswered, TypeError);
});

const BAD_TOKENS = {
  "an HTML page": () => "<html>\r\n<body>502 Bad Gateway</body>\r\n</html>",
  "an empty string": () => "",
  undefined: () => undefined,
  "an object": () => ({ token: "t" }),
  "an invalid header value": () => "t\u20ac",
  "an oversized value": () => "t".repeat(100_000),
  "a network error": () => Promise.reject(new TypeError("fetch failed")),
  "a call that hangs": () => new Promise(() => {}),
};
for (const [name, badToken] of Object.entries(BAD_TOKENS)) {
  test(`reports and recovers from ${name} instead of a token`, async () => {
    const onRetry = mock.fn();
    const { read, states } = open({ token: mock.fn(() => "t\n", badToken, { times: 4 }), onRetry });
    read("a?live=sse");
    const request = await nextRequest();
    assert.equal(request.authorization, "Bearer t");
    await request.start("a");
    assert.equal(onRetry.mock.callCount(), 4);
    assert.deepEqual(states, ["connecting", "reconnecting", "connected"]);
  });
}

test("uses a token that arrives after the timeout", async () => {
  open({ token: () => new Promise((resolve) => setTimeout(resolve, 12_000, "slow")) }).collect("p/");
  assert.equal((await nextRequest()).authorization, "Bearer slow");
});

test("a null token ends all reads, and a later login works", async () => {
  let token = "t";
  const { read, collect, states } = open({ token: () => token });
  const events = collect("p/");
  const live = read("a?live=sse");
  const request = await nextRequest();
  token = null;
  await request.respond(401);
  assert.deepEqual([events[0].code, (await live).status, (await read("a")).status], ["logged_out", 401, 401]);
  token = "new";
  collect("p/");
  assert.equal((await nextRequest()).authorization, "Bearer new");
  assert.deepEqual(states, ["connecting", "logged-out", "connecting"]);
});

test("the state shows an unavailable stream, but not the routine end of a response", async () => {
  const { collectStream, states } = open();
  collectStream("a");
  let request = await nextRequest();
  await request.start("a");
  await advance(2000);
  request.body.close();
  request.body = undefined;
  request = await nextRequest();
  await request.start("a");
  assert.deepEqual(states, ["connecting", "connected"]);
  await request.send("a", "error", { status: 503, retrying: true });
  await request.start("a");
  await request.sendPage("a", "", "0", { streamClosed: true });
  assert.deepEqual(states.slice(2), ["reconnecting", "connected", "idle"]);
});

test("followStream resumes, ends with its stream, and throws an error", async () => {
  const { collectStream } = open();
  const events = collectStream("a", "now");
  const missing = collectStream("missing");
  let request = await nextRequest();
  await request.send("missing", "error", { status: 404, retrying: false });
  await request.start("a");
  await request.sendPage("a", "[1]", "1");
  await request.cut();
  request = await nextRequest();
  assert.deepEqual(offsets(request), ["a?data_encoding=base64@1"]);
  await request.sendPage("a", "", "1", { streamClosed: true });
  assert.deepEqual(events, [
    { type: "data", path: "a", data: [1], offset: "1" },
    { type: "closed", path: "a" },
  ]);
  assert.equal(missing[0].status, 404);
});

test("followJob starts at the latest attempt, and discards its output after a retry, also after resuming", async () => {
  const { followJob } = open();
  const marker = ($attempt, status, reason) => ({ $attempt, status, reason });
  async function answerHead(attempt, headers = {}) {
    await advance();
    assert.equal(requests.at(-1).init.method, "HEAD");
    const jobMarker = JSON.stringify({ attempt, status: "running", reason: null, startOffset: "0" });
    const allHeaders = { "content-type": "application/json", "stream-job-marker": jobMarker, ...headers };
    requests.at(-1).resolve(new Response(null, { headers: allHeaders }));
    await advance();
  }
  const states = collectFrom(followJob("a", { signal: stop.signal }));
  await answerHead(1);
  let request = await nextRequest();
  assert.deepEqual(offsets(request), ["a?data_encoding=base64@0"]);
  await request.start("a");
  const log = { $attempt: 1, text: "log" };
  await request.sendPage("a", [marker(1, "running"), "old", log, marker(1, "interrupted", "OSError")], "1");
  const imitation = marker(9, "running", "none");
  await request.sendPage("a", [marker(2, "running"), null, { $attempt: 2, output: imitation }], "2");
  await request.sendPage("a", "", "2", { streamClosed: true });
  await answerHead(2, { "stream-closed": "true" });
  assert.deepEqual(states, [
    { status: "interrupted", attempt: 1, reason: "OSError", messages: ["old"], offset: "1" },
    { status: "running", attempt: 2, reason: null, messages: [null, imitation], offset: "2" },
    { status: "cancelled", attempt: 2, reason: "stream closed", messages: [null, imitation], offset: "2" },
  ]);

  const resumed = collectFrom(followJob("a", { signal: stop.signal, resume: states[1] }));
  request = await nextRequest();
  assert.deepEqual(offsets(request), ["a?data_encoding=base64@2"]);
  await request.send("a", "open", JSON_FORMAT);
  await request.sendPage("a", ["end", marker(2, "completed")], "3", { streamClosed: true });
  const messages = [null, imitation, "end"];
  assert.deepEqual(resumed, [{ status: "completed", attempt: 2, reason: null, messages, offset: "3" }]);
});

test("followLog continues after the last lines, joins a split character and resets for a retry", async () => {
  const updates = collectFrom(open().followLog("a", { lines: 2, signal: stop.signal }));
  async function answer(body, headers) {
    await advance();
    requests.at(-1).resolve(new Response(body, { headers: { "content-type": "application/json", ...headers } }));
    await advance();
  }
  const jobMarker = JSON.stringify({ attempt: 1, status: "running", reason: null, startOffset: "0" });
  await answer(null, { "stream-job-marker": jobMarker, "stream-next-offset": "5" });
  assert.match(requests.at(-1).url, /tail_bytes=65536&before=5$/);
  const log = (bytes) => ({ $attempt: 1, base64: btoa(bytes) });
  await answer(JSON.stringify([log("one\ntwo\ncaf\xc3")]), { "stream-start-offset": "4" });
  const request = await nextRequest();
  assert.deepEqual(offsets(request), ["a?data_encoding=base64@5"]);
  await request.send("a", "open", JSON_FORMAT);
  await request.sendPage("a", [log("\xa9\xc3")], "6");
  await request.sendPage("a", [log("old"), { $attempt: 2, status: "running" }, { $attempt: 2, text: "new" }], "7");
  await request.sendPage("a", [{ $attempt: 2, status: "failed", reason: "OSError" }], "8", { streamClosed: true });
  assert.deepEqual(
    updates.map(({ status, attempt, reason, text, reset }) => [status, attempt, reason, text, reset]),
    [
      ["running", 1, null, "two\ncaf", true],
      ["running", 1, null, "é", false],
      ["running", 2, null, "new", true],
      ["failed", 2, "OSError", "", false],
    ],
  );
});

test("getJob keeps a final marker, and otherwise reports why the stream was closed", () => {
  const jobMarker = (status) => ({ status, attempt: 2, reason: "OSError", startOffset: "0" });
  const cases = [
    [{ closed: false }, ["pending", 0, null]],
    [{ closed: true }, ["cancelled", 0, "stream closed"]],
    [{ closed: false, jobMarker: jobMarker("interrupted") }, ["interrupted", 2, "OSError"]],
    [{ closed: true, jobMarker: jobMarker("failed") }, ["failed", 2, "OSError"]],
    [{ closed: true, leaseExpired: true, jobMarker: jobMarker("interrupted") }, ["failed", 2, "no worker"]],
  ];
  for (const [stream, [status, attempt, reason]] of cases)
    assert.deepEqual(getJob(stream), { status, attempt, reason });
});

const FIREWALLS = {
  "status 403": (request) => request.respond(403),
  "status 413": (request) => request.respond(413),
  "a reset": (request) => request.cut(),
};
for (const [name, block] of Object.entries(FIREWALLS)) {
  test(`divides its reads among small requests if a large one gets ${name}`, async () => {
    const { read, collect } = open();
    const events = collect("p/");
    const paths = Array.from({ length: 40 }, (_, number) => `p/${"x".repeat(200)}${number}`);
    const first = await nextRequest();
    for (const path of paths) await first.send(`p/ ${path}`, "created", { streamId: "1", offset: "0" });
    for (const path of paths) read(`other/${path}?live=sse`);
    for (let index = 1; index < 10; index++) {
      await advance(200);
      const request = requests[index];
      if (request?.init.method === "HEAD") await request.respond(200);
      else if (request?.init.body === "{}") await request.respond(400);
      else if (request?.init.body.length > 8192) await block(request);
      else await request?.write(": keep-alive\n\n");
    }
    const active = requests.filter(({ init }) => !init.signal.aborted && init.body && init.body !== "{}");
    assert.ok(active.every((request) => request.init.body.length <= 8192));
    assert.equal(active.length, 3);
    const urls = active.flatMap(offsets);
    assert.deepEqual([urls.length, new Set(urls).size, events.length], [80, 80, 40]);
  });
}

const refusal = (limit) => ({ status: 429, code: "overloaded", message: "refused", limit, retrying: true });
const countEntries = ({ entries }) => entries.streams.length + entries.prefixes.length;

/** Return the open multiplexed requests, largest first. */
function openRequests() {
  const open = requests.filter((request) => request.isMultiplexed && !request.init.signal.aborted);
  return open.sort((first, second) => countEntries(second) - countEntries(first));
}

/** Let time pass while the server keeps the first `count` open requests alive. */
async function keepAllAlive(durationMs, count = Infinity) {
  for (let leftMs = durationMs; leftMs > 0; leftMs -= 1000) {
    for (const request of openRequests().slice(0, count)) await request.write(": keep-alive\n\n");
    await advance(1000);
  }
}

test("a prefix moves the streams that exceed one request, and keeps room for new ones", async () => {
  const retries = [];
  const events = open({ onRetry: (error) => retries.push(error) }).collect("p/");
  const first = await nextRequest();
  for (let number = 0; number < 2100; number++) first.send(`p/ p/${number}`, "created", { streamId: "1", offset: "0" });
  await first.send("p/ p/1000", "error", refusal("reads_per_request"));
  await first.send("p/ p/1001", "error", refusal("reads_per_request"));
  await keepAllAlive(3000);
  assert.deepEqual(openRequests().map(countEntries), [1000, 900, 201]);
  assert.equal(new Set(openRequests().flatMap(offsets)).size, 2100);
  await openRequests()[2].start("p/2099");
  await openRequests()[2].sendPage("p/2099", "[1]", "1");
  assert.deepEqual([events.at(-1).data, retries], [[1], []]);
});

/** Follow 1,001 streams, and return the events of each. */
function followManyStreams() {
  setMaxListeners(2000, stop.signal);
  const { collectStream } = open();
  return Array.from({ length: 1001 }, (_, number) => collectStream(`s${number}`));
}

test("the reads of single streams use one request per 1,000", async () => {
  const readers = followManyStreams();
  for (let seconds = 0; seconds < 40; seconds += 5) {
    await keepAllAlive(5000);
    await requests.findLast((request) => request.init.method === "HEAD").respond(200);
  }
  assert.deepEqual(openRequests().map(countEntries), [1000, 1]);
  assert.deepEqual(readers.flat(), []);
});

for (const [name, connectionCount] of [
  ["gets no connection", 1],
  ["takes the last connection", 2],
]) {
  test(`the reads of an additional request fail if it ${name}`, async () => {
    const readers = followManyStreams();
    await keepAllAlive(40_000, connectionCount);
    assert.deepEqual(
      readers.flat().map((error) => error.code),
      ["too_many_connections"],
    );
    assert.deepEqual(openRequests().map(countEntries), [1000]);
  });
}

test("a dead network does not look like a lack of connections", async () => {
  const readers = followManyStreams();
  await keepAllAlive(1000);
  await advance(60_000);
  assert.deepEqual(readers.flat(), []);
});

test("an additional request waits for a connection while closed streams are being delivered", async () => {
  const readers = followManyStreams();
  for (let number = 0; number < 8; number++) {
    await keepAllAlive(5000, 1);
    await openRequests()[0].sendPage(`s${number}`, "", "0", { streamClosed: true });
  }
  assert.deepEqual(readers.at(-1), []);
});

/** Report the streams `p/a` and `p/b`, and refuse the read of `subject`. */
async function refuse(limit, subject = "p/ p/b") {
  const request = await nextRequest();
  for (const path of ["p/a", "p/b"]) await request.send(`p/ ${path}`, "created", { streamId: "1", offset: "0" });
  await request.send("p/ p/a", "open", JSON_FORMAT);
  await request.send(subject, "error", refusal(limit));
  return request;
}

for (const [limit, subject] of [
  ["live_reads", "p/ p/b"],
  ["live_reads", "p/"],
  ["unauthenticated_reads", "p/ p/b"],
]) {
  test(`follow throws if ${limit} keeps refusing ${subject}, although another stream is busy`, async () => {
    const events = open().collect("p/");
    const request = await refuse(limit, subject);
    for (let seconds = 0; !request.init.signal.aborted; seconds += 5) {
      assert.ok(seconds < 60);
      await request.sendPage("p/ p/a", "[1]", "1", { upToDate: seconds % 10 === 0 });
      await advance(5000);
    }
    assert.equal(events.at(-1).limit, limit);
    assert.match(events.at(-1).message, new RegExp(limit));
  });
}

const HARMLESS_WAITS = {
  "the read has started": (request) => request.start("p/ p/b"),
  "the stream was deleted": (request) => request.send("p/ p/b", "deleted"),
  "the server is unreachable": (request) => request.cut(),
  async "another stream is catching up"(request) {
    for (let count = 0; count < 24; count++) {
      await request.sendPage("p/ p/a", "[1]", "1", { upToDate: false });
      await advance(5000);
    }
    await request.start("p/ p/b");
  },
};
for (const [name, act] of Object.entries(HARMLESS_WAITS)) {
  test(`follow survives a full limit if ${name}`, async () => {
    const events = open().collect("p/");
    await act(await refuse("live_reads"));
    await keepAllAlive(70_000);
    assert.ok(!events.some((event) => event instanceof Error));
  });
}

test("follow survives a full limit while its consumer has a backlog", async () => {
  open().follow("p/", { signal: stop.signal }).next();
  const request = await refuse("live_reads");
  await request.keepAlive(120_000);
  assert.ok(!request.init.signal.aborted);
});

test("keeps one large request after an outage", async () => {
  const { read } = open();
  for (let number = 0; number < 50; number++) read(`${"x".repeat(200)}${number}?live=sse`);
  await (await nextRequest()).cut();
  await requests[1].cut();
  assert.equal(offsets(await nextRequest()).length, 50);
});

test("chatConnection reports and repeats a request that gets no response", async () => {
  const onRetry = mock.fn();
  chatConnection({ api: "/history", url: A, fetch, onRetry }).subscribe(stop.signal).next();
  await advance(61_500);
  assert.equal(requests.filter((request) => request.url === "/history").length, 2);
  assert.equal(onRetry.mock.callCount(), 2);
});

test("chatConnection closes the backend's dead connections after any request times out", async (context) => {
  globalThis.location = { href: "http://app/" };
  context.after(() => delete globalThis.location);
  const run = { runId: "run" };
  const starts = [
    (connection) => connection.subscribe(stop.signal).next(),
    (connection) => assert.rejects(connection.send([{ id: "q", role: "user" }], {}, undefined, run), TypeError),
  ];
  for (const start of starts) {
    const urls = [];
    function recordingFetch(url, init) {
      urls.push(url);
      return fetch(url, init);
    }
    start(chatConnection({ api: "/chat", url: A, fetch: recordingFetch, onRetry() {} }));
    await advance(30_500);
    // After a send without a reply, the history shows whether the backend has stored it.
    const recovery = start === starts[1] ? ["/chat"] : [];
    assert.deepEqual(urls, ["/chat", ...Array(6).fill("http://app/durable-streams.js"), ...recovery]);
  }
});

test("directFetch reads an answer with the token, and continues it after a broken connection", async () => {
  const send = directFetch({ url: A, fetch, token: () => "t", onRetry: () => {} });
  const answer = send("/api/chat", { method: "POST" }).then((response) => response.text());
  assert.equal(requests[0].authorization, null);
  requests[0].resolve(Response.json({ streamUrl: `${B}a%20b` }, { status: 201 }));
  const first = await nextRequest();
  assert.equal(first.authorization, "Bearer t");
  await first.start("a%20b");
  await first.sendPage("a%20b", "[1,2]", "1");
  await first.cut();
  const second = await nextRequest();
  await second.send("a%20b", "open", JSON_FORMAT);
  await second.sendPage("a%20b", "[3]", "2", { streamClosed: true });
  assert.equal(await answer, "data: 1\n\ndata: 2\n\ndata: 3\n\n");
});

test("a read fails over to the next URL, but a write is never resent", async () => {
  const { read } = open({ url: [A, B] });
  const response = read("a");
  await (await nextRequest()).cut();
  await requests[1].respond(200);
  assert.equal((await response).status, 200);
  const write = read("a", { method: "POST", body: "x" });
  await (await nextRequest()).cut();
  await assert.rejects(write, TypeError);
  assert.deepEqual(
    requests.map((request) => request.url),
    [`${A}a`, `${B}a`, `${B}a`],
  );
});

const FAILURES = {
  "a cut connection": (request) => request.cut(),
  "status 503": (request) => request.respond(503),
  "no response": () => {},
  silence: (request) => request.write(": keep-alive\n\n"),
  "a stream that stays unavailable": async (request) => {
    await request.send("a", "error", { status: 503, retrying: true });
    await advance(4000);
    await request.send("a", "error", { status: 503, retrying: true });
    await advance(2000);
    assert.ok(request.init.signal.aborted);
  },
};
for (const [name, fail] of Object.entries(FAILURES)) {
  test(`moves to the next URL after ${name}`, async () => {
    const onRetry = mock.fn();
    open({ url: [A, B], onRetry }).read("a?live=sse");
    await fail(await nextRequest());
    assert.equal((requests[1] ?? (await nextRequest())).url, `${B}?live=sse`);
    assert.ok(onRetry.mock.callCount() > 0);
  });
}

test("stays on a URL whose streams recover", async () => {
  open({ url: [A, B] }).read("a?live=sse");
  const request = await nextRequest();
  await request.send("a", "error", { status: 503, retrying: true });
  await request.start("a");
  await advance(10_000);
  assert.equal(requests.length, 1);
});

test("reconnects after the device has slept, and when the network returns", async () => {
  open().collect("p/");
  await (await nextRequest()).send("p/", "listed");
  const now = Date.now;
  const jump = mock.method(Date, "now", () => now() + 3_600_000);
  await advance(1500);
  jump.mock.restore();
  assert.equal(requests.length, 2);
  network.dispatchEvent(new Event("online"));
  await advance();
  assert.equal(requests.length, 3);
});

test("falls back to plain requests for a while if the server lacks the extension", async () => {
  const { read, collect } = open();
  const events = collect("p/");
  const response = read("a?live=sse&offset=0");
  await (await nextRequest()).respond(404);
  await requests[1].respond(200);
  assert.deepEqual([requests[1].url, (await response).status, events[0].status], [`${A}a?live=sse&offset=0`, 200, 404]);
  read("b?live=sse");
  assert.equal((await nextRequest()).url, `${A}b?live=sse`);
  await advance(60_000);
  read("c?live=sse");
  assert.ok((await nextRequest()).isMultiplexed);
});

test("a plain live read outlasts a long poll, but fails on a dead network", async () => {
  const { read } = open();
  const errors = [];
  read("a?live=long-poll").catch((error) => errors.push(error.name));
  await (await nextRequest()).respond(404);
  read("b?live=sse")
    .then((response) => response.text())
    .catch((error) => errors.push(error.name));
  await advance();
  await requests[2].write(": keep-alive\n\n");
  await advance(40_000);
  assert.deepEqual(errors, []);
  await advance(6000);
  assert.deepEqual(errors, ["TypeError", "TypeError"]);
});

test("an invalid prefix does not end the reads that are running", async () => {
  const { read, collect } = open();
  read("a?live=sse");
  await (await nextRequest()).start("a");
  const events = collect("invalid");
  await (await nextRequest()).respond(400);
  assert.equal(events[0].status, 400);
  assert.deepEqual((await nextRequest()).entries, { streams: [{ id: "0", url: "a", offset: "0" }], prefixes: [] });
});

test("falls back if the browser blocks every multiplexed request", async () => {
  open().read("a?live=sse");
  for (let attempt = 0; attempt < 3; attempt++) await (await nextRequest()).cut();
  assert.equal(requests.at(-1).url, `${A}a?live=sse`);
});

test("a prefix resumes with the state of each stream", async () => {
  const events = open().collect("p é/", { offset: "now" });
  const prefix = "p%20%C3%A9/";
  let request = await nextRequest();
  await request.send(prefix, "started", { offset: "now:1" });
  for (const name of ["open", "closed", "deleted", "denied", "unread"]) {
    await request.send(`${prefix} ${prefix}${name}`, "created", { streamId: name, offset: "0", reportedAt: 7 });
    if (name !== "unread") await request.send(`${prefix} ${prefix}${name}`, "open", JSON_FORMAT);
  }
  await request.sendPage(`${prefix} ${prefix}open`, "[1,2]", "2");
  await request.sendPage(`${prefix} ${prefix}closed`, "", "0", { streamClosed: true });
  await request.send(`${prefix} ${prefix}deleted`, "deleted");
  await request.send(`${prefix} ${prefix}denied`, "error", { status: 403, retrying: false });
  await request.cut();

  request = await nextRequest();
  const [{ offset, lastReportedAt }] = request.entries.prefixes;
  assert.deepEqual([offset, lastReportedAt], ["now:1", 7]);
  const states = request.entries.streams.map((stream) => `${stream.streamId}@${stream.offset}`);
  assert.deepEqual(states, ["open@2", "unread@0"]);
  for (const name of ["open", "closed", "denied", "unread"]) {
    await request.send(`${prefix} ${prefix}${name}`, "created", { streamId: name, skipped: true });
  }
  await request.send(prefix, "listed");
  await request.cut();
  assert.equal((await nextRequest()).entries.prefixes[0].offset, undefined);
  assert.deepEqual(events[5], { type: "data", path: "p é/open", data: [1, 2], offset: "2" });
  assert.deepEqual(
    events.slice(6).map((event) => event.type),
    ["closed", "deleted", "error", "listed"],
  );
});

test("a resumed prefix reports only the differences, whichever streams the server skips", async () => {
  const events = open().collect("p/");
  let request = await nextRequest();
  const create = (name, fields) => request.send(`p/ p/${name}`, "created", { streamId: name, offset: "-1", ...fields });
  for (const name of ["kept", "deleted", "replaced"]) await create(name);
  await request.cut();
  request = await nextRequest();
  await create("kept");
  for (const subject of ["p/ p/kept", "p/kept"]) {
    await request.start(subject);
    await request.sendPage(subject, "[1]", "1");
  }
  await request.send("p/deleted", "error", { status: 404, code: "not_found", retrying: false });
  await create("replaced", { streamId: "successor", skipped: true });
  await request.send("p/", "listed");
  const summary = events.slice(3).map(({ type, path }) => `${type} ${path}`);
  const replacement = ["deleted p/replaced", "created p/replaced"];
  assert.deepEqual(summary, ["data p/kept", ...replacement, "deleted p/deleted", "listed undefined"]);
  const { streams } = (await nextRequest()).entries;
  assert.deepEqual(
    streams.map((stream) => `${stream.streamId}@${stream.offset}`),
    ["kept@1", "successor@-1"],
  );
});

test("a prefix that reports only changes remembers no streams", async () => {
  const events = open().collect("p/", { include: "changes" });
  const request = await nextRequest();
  const fields = { ...JSON_FORMAT, metadata: {}, closed: true, leaseExpired: false };
  await request.send("p/ p/a", "changed", { ...fields, streamId: "1" });
  await request.cut();
  const entry = { id: "0", url: "p/?data_encoding=base64", include: "changes" };
  assert.deepEqual((await nextRequest()).entries.prefixes, [entry]);
  assert.deepEqual(events, [{ type: "changed", path: "p/a", ...fields }]);
});

test("list requests one page, and throws the server's error", async () => {
  const page = open().list("p/", { descending: true, after: "p/9", limit: 2 });
  await advance();
  assert.equal(requests[0].url, `${A}?prefix=p%2F&after=p%2F9&limit=2&order=desc`);
  requests[0].resolve(Response.json({ streams: [], next: "p/7" }));
  assert.deepEqual(await page, { streams: [], next: "p/7" });
  const denied = assert.rejects(open().list("q/"), { name: "ReadError", status: 403 });
  await advance();
  await requests[1].respond(403);
  await denied;
});

test("followNewest ignores changes below the page, repeats a listing that hangs, and throws if refused", async () => {
  const pages = collectFrom(open().followNewest("p/", { limit: 1, signal: stop.signal }));
  const watch = await nextRequest();
  await watch.send("p/", "listed");
  requests[1].resolve(Response.json({ streams: [{ path: "p/b" }] }));
  await advance(1000);
  await watch.send("p/ p/a", "deleted");
  assert.equal(requests.length, 2);
  await watch.send("p/ p/b", "deleted");
  await (await nextRequest()).respond(403);
  assert.ok(requests[2].init.signal.aborted);
  assert.deepEqual([pages[0], pages[1].status], [[{ path: "p/b" }], 403]);
});

for (let seed = 1; seed <= 5; seed++) {
  test(`followNewest converges and never goes back, with seed ${seed}`, async () => {
    let state = seed;
    function random(count) {
      state = (state * 48271) % 2147483647;
      return state % count;
    }
    // In descending UTF-8 order. In UTF-16, the first two would be swapped.
    const paths = ["p/😀", "p/\uffee", "p/c", "p/b/1", "p/b", "p/a"];
    const limit = 1 + (seed % 3);
    /** For each path, the last revision that was shown, and all later ones. Null means that there is no stream. */
    const revisions = new Map(paths.map((path) => [path, [null]]));
    const rows = () => paths.map((path) => ({ path, revision: revisions.get(path).at(-1) })).filter((r) => r.revision);
    let token = "first";
    let isShardDown = false;
    let watch;
    const notify = (label, event) => watch?.init.signal.aborted === false && watch.send(label, event, { metadata: {} });

    async function serve(url, init) {
      if (init.headers.get("authorization") !== `Bearer ${token}`) return new Response(null, { status: 401 });
      if (init.method === "POST") {
        watch = new Exchange(url, init);
        watch.write(":\n\n");
        if (!isShardDown) notify("p/", "listed");
        return watch.response;
      }
      if (isShardDown) return new Response(null, { status: 503 });
      const query = new URL(url).searchParams;
      const rest = rows().filter(({ path }) => paths.indexOf(path) > paths.indexOf(query.get("after")));
      const streams = rest.slice(0, 1 + random(Number(query.get("limit")))); // A page may end early.
      await new Promise((resolve) => setTimeout(resolve, 200 * random(2)));
      return Response.json({ streams, next: rest.length > streams.length ? streams.at(-1).path : undefined });
    }

    let shown = [];
    async function view() {
      const { followNewest } = open({ url: [A, B], fetch: serve, token: () => token });
      for await (shown of followNewest("p/", { limit, signal: stop.signal })) {
        const covered = shown.length === limit ? paths.slice(0, paths.indexOf(shown.at(-1).path) + 1) : paths;
        for (const path of covered) {
          const index = revisions.get(path).indexOf(shown.find((row) => row.path === path)?.revision ?? null);
          assert.ok(index >= 0, `${path} went back to an older state`);
          revisions.get(path).splice(0, index);
        }
        if (random(4) === 0) await new Promise((resolve) => setTimeout(resolve, 1000));
      }
    }
    let failure;
    view().catch((error) => (failure = error));

    for (let round = 1; round <= 20; round++) {
      const fault = ["none", "none", "disconnect", "new token", "shard down"][random(5)];
      if (fault === "disconnect") await watch?.cut();
      if (fault === "new token") token = `token-${round}`;
      isShardDown = fault === "shard down";
      for (let step = random(5); step >= 0; step--) {
        const path = paths[random(paths.length)];
        const revision = random(3) === 0 ? null : round * 10 + step;
        revisions.get(path).push(revision);
        if (!isShardDown) await notify(`p/ ${encodeURI(path)}`, revision ? "changed" : "deleted");
        await advance(150 * random(3));
      }
      isShardDown = false;
      if (fault === "shard down") await notify("p/", "listed");
      for (let waitedMs = 0; JSON.stringify(shown) !== JSON.stringify(rows().slice(0, limit)); waitedMs += 50) {
        assert.ifError(failure);
        assert.ok(waitedMs < 15_000, `the page did not converge in round ${round}`);
        await advance(50);
      }
    }
    assert.ifError(failure);
  });
}

test("followLog takes the status from the last messages if the server reports no marker", async () => {
  const updates = collectFrom(open().followLog("a", { lines: 0, signal: stop.signal }));
  const headers = { "content-type": "application/json", "stream-closed": "true", "stream-next-offset": "5" };
  for (const body of [null, JSON.stringify([{ $attempt: 2, status: "failed", reason: "exit status 3" }])]) {
    await advance();
    requests.at(-1).resolve(new Response(body, { headers }));
  }
  await advance();
  assert.deepEqual(
    updates.map(({ status, attempt, reason }) => [status, attempt, reason]),
    [["failed", 2, "exit status 3"]],
  );
});

test("followJob reads a job from the start if its attempt starts with the last marker", async () => {
  collectFrom(open().followJob("a", { signal: stop.signal }));
  const jobMarker = JSON.stringify({ attempt: 2, status: "completed", reason: null, startOffset: "4" });
  const headers = { "content-type": "application/json", "stream-job-marker": jobMarker };
  for (const body of [null, JSON.stringify([{ $attempt: 2, status: "completed" }])]) {
    await advance();
    requests.at(-1).resolve(new Response(body, { headers }));
  }
  assert.deepEqual(offsets(await nextRequest()), ["a?data_encoding=base64@-1"]);
});

/** Yield the status of each update, and "end" when the iteration has ended. */
async function* trackStatuses(updates) {
  for await (const { status } of updates) yield status;
  yield "end";
}

for (const [name, follow] of Object.entries({
  followJob: (connection) => connection.followJob("a", { signal: stop.signal }),
  followLog: (connection) => connection.followLog("a", { lines: Infinity, signal: stop.signal }),
})) {
  test(`${name} ends at the final marker of an open stream`, async () => {
    const statuses = collectFrom(trackStatuses(follow(open())));
    const jobMarker = JSON.stringify({ attempt: 1, status: "running", reason: null, startOffset: "0" });
    const headers = { "content-type": "application/json", "stream-job-marker": jobMarker, "stream-next-offset": "1" };
    await advance();
    requests.at(-1).resolve(new Response(null, { headers }));
    const request = await nextRequest();
    await request.start("a");
    await request.sendPage("a", [{ $attempt: 1, status: "running" }], "1");
    await request.sendPage("a", [{ $attempt: 1, status: "completed" }], "2");
    assert.deepEqual(statuses, ["running", "completed", "end"]);
  });
}

test("followLog ends after the last lines of an open copy of a completed job", async () => {
  const statuses = collectFrom(trackStatuses(open().followLog("a", { lines: 0, signal: stop.signal })));
  const jobMarker = JSON.stringify({ attempt: 1, status: "completed", reason: null, startOffset: "0" });
  const headers = { "content-type": "application/json", "stream-job-marker": jobMarker, "stream-next-offset": "5" };
  await advance();
  requests.at(-1).resolve(new Response(null, { headers }));
  await advance();
  assert.deepEqual(statuses, ["completed", "end"]);
});

test("followJob yields nothing after a state with a final marker", async () => {
  const resume = { status: "completed", attempt: 1, reason: null, messages: [], offset: "5" };
  const statuses = collectFrom(trackStatuses(open().followJob("a", { resume, signal: stop.signal })));
  await advance();
  assert.deepEqual(statuses, ["end"]);
});
