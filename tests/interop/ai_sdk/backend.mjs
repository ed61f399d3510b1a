// A process of the TypeScript backend. Usage: node backend.mjs STREAM_ROOT SIGNING_KEY LEASE_SECONDS
import { createServer } from "node:http";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import * as v6 from "./v6/application.mjs";
import * as v7 from "./v7/application.mjs";

const server = createServer(async (incoming, outgoing) => {
  const { method, headers } = incoming;
  const disconnect = new AbortController();
  outgoing.on("close", () => disconnect.abort());
  const body = method === "GET" ? undefined : Readable.toWeb(incoming);
  const init = { method, headers, body, duplex: "half", signal: disconnect.signal };
  const { serve } = headers["x-version"] === "6" || incoming.url.includes("/v6-") ? v6 : v7;
  const response = await serve(new Request(`http://${headers.host}${incoming.url}`, init));
  outgoing.writeHead(response.status, Object.fromEntries(response.headers));
  await pipeline(response.body ?? [], outgoing).catch(() => {}); // The page has disconnected.
});
server.keepAliveTimeout = 3_600_000; // Closing an idle connection could race with its next request.
server.listen(0, "127.0.0.1", () => console.log(`ready http://127.0.0.1:${server.address().port}`));
