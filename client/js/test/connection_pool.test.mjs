// The transport of Node.js, against real sockets.
import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import http from "node:http";
import net from "node:net";
import { test } from "node:test";
import { ConnectionPool, hasNodeHttp, MAX_HANDSHAKES } from "../server/connection-pool.js";

const options = { skip: !hasNodeHttp && "this runtime uses fetch" };
const REQUEST_COUNT = 2 * MAX_HANDSHAKES + 1;

async function listen(t, serve, port = 0) {
  const server = http.createServer(serve).listen(port, "127.0.0.1");
  t.after(() => server.close().closeAllConnections());
  await once(server, "listening");
  return { server, url: new URL(`http://127.0.0.1:${server.address().port}/`) };
}

function get(pool, url, signal = new AbortController().signal) {
  return pool.exchange(url, { method: "GET", headers: new Headers(), signal });
}

test("limits the handshakes, but not the requests in flight", options, async (t) => {
  const responses = [];
  const { url } = await listen(t, (_, response) => {
    responses.push(response);
    if (responses.length < REQUEST_COUNT) return;
    for (const held of responses) held.end();
  });
  const request = t.mock.method(http, "request");
  const pool = new ConnectionPool("http:");
  const replies = Array.from({ length: REQUEST_COUNT }, () => get(pool, url));
  assert.equal(request.mock.callCount(), MAX_HANDSHAKES);
  for (const { status } of await Promise.all(replies)) assert.equal(status, 200);
});

for (const [lagMs, extraCount] of [
  [0, 0],
  [9, 0],
  [500, 50],
]) {
  test(`starts ${extraCount} more handshakes if its timer is ${lagMs} ms late`, options, (t) => {
    let nowMs = 0;
    t.mock.method(performance, "now", () => nowMs);
    const setTimer = t.mock.method(globalThis, "setTimeout", () => {});
    const request = t.mock.method(http, "request", () => Object.assign(new EventEmitter(), { end() {} }));
    const pool = new ConnectionPool("http:");
    for (let number = 0; number < 100; number++) get(pool, new URL("http://127.0.0.1/"));
    assert.equal(setTimer.mock.callCount(), 1);
    const [fire, delayMs] = setTimer.mock.calls[0].arguments;
    nowMs += delayMs + lagMs;
    fire();
    assert.equal(request.mock.callCount(), MAX_HANDSHAKES + extraCount);
  });
}

test("keeps more idle connections than the 256 of Node.js's default", options, async (t) => {
  const count = 260;
  const responses = [];
  const { server, url } = await listen(t, (_, response) => {
    responses.push(response);
    if (responses.length < count) return;
    for (const held of responses.splice(0)) held.end();
  });
  server.keepAliveTimeout = 0;
  const onConnection = t.mock.fn();
  server.on("connection", onConnection);
  const pool = new ConnectionPool("http:");
  for (let round = 0; round < 2; round++) await Promise.all(Array.from({ length: count }, () => get(pool, url)));
  assert.equal(onConnection.mock.callCount(), count);
});

test("reports when a request has a new or a reused connection", options, async (t) => {
  const { url } = await listen(t, (_, response) => response.end());
  const pool = new ConnectionPool("http:");
  const init = { method: "GET", headers: new Headers(), signal: new AbortController().signal, onConnect: t.mock.fn() };
  const reply = pool.exchange(url, init);
  assert.equal(init.onConnect.mock.callCount(), 0);
  await reply;
  await pool.exchange(url, init);
  assert.equal(init.onConnect.mock.callCount(), 2);
});

test("refused and aborted handshakes do not block later requests", options, async (t) => {
  const { server, url } = await listen(t);
  await once(server.close(), "close");
  const pool = new ConnectionPool("http:");
  const refuse = () => assert.rejects(get(pool, url), ({ cause }) => cause.code === "ECONNREFUSED");
  await Promise.all(Array.from({ length: REQUEST_COUNT }, refuse));

  await listen(t, (_, response) => response.end(), Number(url.port));
  const controller = new AbortController();
  const abort = () => assert.rejects(get(pool, url, controller.signal), ({ cause }) => cause.name === "AbortError");
  const aborted = Array.from({ length: REQUEST_COUNT }, abort);
  controller.abort();
  await Promise.all(aborted);
  assert.equal((await get(pool, url)).status, 200);
});

test("survives the end of a connection whose upload the server has refused", options, async (t) => {
  const server = net.createServer({ pauseOnConnect: true }).listen(0, "127.0.0.1");
  t.after(() => server.close());
  await once(server, "listening");
  const url = new URL(`http://127.0.0.1:${server.address().port}/`);
  const request = t.mock.method(http, "request");
  // The body exceeds the buffers of both sockets.
  const body = new Uint8Array(64 * 2 ** 20);
  const init = { method: "POST", headers: new Headers(), body, signal: new AbortController().signal };
  const reply = new ConnectionPool("http:").exchange(url, init);
  const [serverSocket] = await once(server, "connection");
  const { socket } = request.mock.calls[0].result;
  const closed = new Promise((resolve) => socket.once("close", resolve));
  await once(serverSocket, "readable");
  serverSocket.write("HTTP/1.1 413 Content Too Large\r\nContent-Length: 0\r\n\r\n");
  serverSocket.destroy();
  assert.equal((await reply).status, 413);
  await closed;
});
