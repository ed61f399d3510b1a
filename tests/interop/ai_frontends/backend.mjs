// The routes of tanstack_backend.py on `createChatHandler`. It prints each unexpected error.
// Usage: node backend.mjs LISTENER_FD HTTP_URL SIGNING_KEY
import { createServer } from "node:http";
import { Readable } from "node:stream";
import { Cluster, mint, tenantPrefix } from "durable-streams-cluster/server";
import { createChatHandler } from "durable-streams-cluster/server/tanstack";
import { CLIENT_TOOLS, generate, PROVIDER_ERROR } from "./model.mjs";

const [listenerFd, url, signingKey] = process.argv.slice(2);
/** The messages that the model has received, by the ID of the request. */
const prompts = new Map();

/** Return the cookies `tenant` and `user`. */
function authenticate(request) {
  const cookies = request.headers.get("cookie")?.split("; ") ?? [];
  return Object.fromEntries(cookies.map((cookie) => cookie.split("=")));
}

const chats = createChatHandler({
  cluster: new Cluster({ url, signingKey }),
  api: "/chats",
  authenticate,
  clientTools: CLIENT_TOOLS,
  leaseSeconds: 30,
  generate(context) {
    prompts.set(context.request.headers.get("request-id"), JSON.stringify(context.params.messages));
    return generate(context);
  },
  onError(error) {
    if (!error.message.includes(PROVIDER_ERROR)) console.error(error);
  },
});

async function serve(request) {
  const [, route, id, action, messageId] = new URL(request.url).pathname.split("/").map(decodeURIComponent);
  const { tenant } = authenticate(request);
  if (route === "prompts") return new Response(prompts.get(id) ?? "null");
  if (route === "token") return Response.json(await mint(signingKey, { read: tenantPrefix(tenant), ttlSeconds: 1 }));
  if (action === "messages" && request.method === "PUT") {
    const messages = await request.json();
    await chats.updateMessages(id, () => messages, { tenant });
  }
  if (action === "messages") return Response.json(await chats.messages(id, { tenant }));
  if (action === "removed") return Response.json(await chats.removedMessages(id, { tenant }));
  if (action !== "notices") return chats(request);
  const notice = { id: messageId, role: "assistant", parts: [{ type: "text", content: "A notice" }] };
  await chats.updateMessages(id, (messages) => [notice, ...messages], { tenant });
  return new Response();
}

const server = createServer(async (incoming, outgoing) => {
  const { method, headers } = incoming;
  const disconnect = new AbortController();
  outgoing.on("close", () => disconnect.abort());
  const body = method === "GET" ? undefined : Readable.toWeb(incoming);
  const init = { method, headers, body, duplex: "half", signal: disconnect.signal };
  const response = await serve(new Request(`http://${headers.host}${incoming.url}`, init));
  outgoing.writeHead(response.status, Object.fromEntries(response.headers)).end(await response.text());
});
server.keepAliveTimeout = 3_600_000; // Closing an idle connection could race with its next request.
server.listen({ fd: Number(listenerFd) });
