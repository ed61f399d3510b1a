// The transport of Node.js, against real sockets.
import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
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

test("refused and aborted handshakes do not block later requests", options, async (t) => {
  const { server, url } = await listen(t);
  await once(server.close(), "close");
  const pool = new ConnectionPool("http:");
  const refuse = () => assert.rejects(get(pool, url), { code: "ECONNREFUSED" });
  await Promise.all(Array.from({ length: REQUEST_COUNT }, refuse));

  await listen(t, (_, response) => response.end(), Number(url.port));
  const controller = new AbortController();
  const abort = () => assert.rejects(get(pool, url, controller.signal), { name: "AbortError" });
  const aborted = Array.from({ length: REQUEST_COUNT }, abort);
  controller.abort();
  await Promise.all(aborted);
  assert.equal((await get(pool, url)).status, 200);
});
