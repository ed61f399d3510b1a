// The scripted backend in TypeScript. harness.py describes it, and backend.py is its counterpart.
import { appendFileSync, existsSync, readFileSync } from "node:fs";
import { createServer } from "node:http";
import { Readable } from "node:stream";
import { pipeline } from "node:stream/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster } from "durable-streams-cluster/server";
import * as aiSdk from "durable-streams-cluster/server/ai-sdk";
import * as tanStack from "durable-streams-cluster/server/tanstack";

const MODULES = { "ai-sdk": aiSdk, tanstack: tanStack };
const handlers = new Map();

function record(name, { request, signal, params, ...fields }) {
  const { abortController, ...chatParams } = params ?? {};
  const call = { name, ...fields, ...chatParams, header: request?.headers.get("x-custom") };
  appendFileSync("calls.jsonl", `${JSON.stringify(call)}\n`);
}

async function waitForGate(name, signal) {
  while (!existsSync(name)) await sleep(10, undefined, { signal });
}

function readScript({ request, tenant, body }) {
  if (!request) return JSON.parse(readFileSync(`${tenant}.json`));
  return body.script ?? [];
}

function beginShutdown(request) {
  const [, frontend] = new URL(request.url).pathname.split("/");
  const { drainSeconds = 20 } = JSON.parse(request.headers.get("x-cluster"));
  getHandler(frontend, request).close({ timeoutMs: 1000 * drainSeconds });
}

async function* generate(context) {
  record("generate", context);
  const signal = context.signal ?? context.params.abortController.signal;
  for (const step of readScript(context)) {
    if ("wait" in step) {
      await waitForGate(step.wait, signal);
    } else if ("throw" in step) {
      throw new Error(step.throw);
    } else if ("cancel" in step) {
      AbortSignal.abort().throwIfAborted();
    } else if ("item" in step) {
      yield step.item;
    } else if ("close" in step) {
      beginShutdown(context.request);
    } else {
      yield step;
    }
  }
}

async function beforeSend(context) {
  record("beforeSend", context);
  const { hold, refuse } = context.body;
  if (hold) await waitForGate(hold);
  return refuse ? new Response("Refused.", { status: refuse }) : refuse;
}

function onFinish(context) {
  record("onFinish", context);
  if (context.chatId === "failing-hook") throw new Error("the hook failed");
}

function authenticate({ headers }) {
  const logoutGate = headers.get("x-logout");
  if (logoutGate && existsSync(logoutGate)) return JSON.parse(readFileSync(logoutGate, "utf8") || "null");
  return JSON.parse(headers.get("x-login"));
}

function getHandler(frontend, request) {
  const key = `${frontend} ${request.headers.get("x-cluster")}`;
  if (!handlers.has(key)) {
    const settings = JSON.parse(request.headers.get("x-cluster"));
    const { url, timeoutSeconds, prefix, limits, leaseSeconds, fileOrigins, token = process.env.TOKEN } = settings;
    class ClusterWithTimeout extends Cluster {
      send(method, target, options) {
        return super.send(method, target, { ...options, timeoutMs: options?.timeoutMs ?? 1000 * timeoutSeconds });
      }
    }
    const handler = MODULES[frontend].createChatHandler({
      cluster: new ClusterWithTimeout({ url, token }),
      prefix,
      limits,
      leaseSeconds,
      fileOrigins,
      requireFinishReason: settings.requireFinishReason,
      api: `/${frontend}/chat`,
      authenticate,
      clientTools: ["locate"],
      shareSecret: "s".repeat(32),
      generate,
      beforeSend,
      onFinish,
      onError: (error) => record("onError", { text: error.message }),
    });
    handlers.set(key, handler);
  }
  return handlers.get(key);
}

async function callMethod(handler, call) {
  let args = call.arguments;
  if (call.method === "updateMessages") args = [args[0], () => call.arguments[1]];
  if (call.options.onExhausted) call.options.onExhausted = (job) => record("onExhausted", job);
  return Response.json((await handler[call.method](...args, call.options)) ?? null);
}

async function serve(request) {
  const [, first, second] = new URL(request.url).pathname.split("/");
  if (first === "methods") return callMethod(getHandler(second, request), await request.json());
  return getHandler(first, request)(request);
}

const server = createServer(async (incoming, outgoing) => {
  const { method, headers, url } = incoming;
  const disconnect = new AbortController();
  outgoing.on("close", () => disconnect.abort());
  const body = method === "POST" ? Readable.toWeb(incoming) : undefined;
  const request = new Request(`http://app${url}`, { method, headers, body, duplex: "half", signal: disconnect.signal });
  const response = await serve(request).catch((error) => new Response(error.message, { status: 500 }));
  outgoing.writeHead(response.status, Object.fromEntries(response.headers));
  // The page may disconnect.
  await pipeline(response.body ? Readable.fromWeb(response.body) : [], outgoing).catch(() => {});
});
server.keepAliveTimeout = 0;
server.listen(Number(process.argv[2]), "127.0.0.1");

process.on("SIGTERM", async () => {
  server.close();
  await Promise.all([...handlers.values()].map((handler) => handler.close()));
  process.exit(0);
});
