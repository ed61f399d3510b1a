// Interrupts an answer after every event, and checks the next request that the provider's real package sends.
// Usage: node interruptions.test.mjs CLUSTER_URL
import assert from "node:assert/strict";
import { EventEmitter, once } from "node:events";
import { test } from "node:test";
import { chat, toolDefinition } from "@tanstack/ai";
import { Application, question, textOf } from "./application.mjs";
import { PROVIDERS } from "./providers.mjs";

const CONCURRENCY = 6;

/**
 * Store an answer, and ask another question. A stop follows `limit` events of `chat()`, and a failure follows `limit`
 * events of the provider.
 */
async function converse(t, provider, cause, limit) {
  const counts = { stop: 0, failure: 0 };
  let stepCount = 0;
  let nextRequest;
  async function* play(step) {
    for (const event of provider.script(step)) {
      if (cause === "failure" && counts.failure === limit) throw new Error("the connection was reset");
      counts.failure++;
      yield Buffer.from(`event: ${event.type}\ndata: ${JSON.stringify(event)}\n\n`);
    }
  }
  const adapter = provider.createAdapter(async (_url, { body }) => {
    if (body.includes("Next question")) {
      nextRequest = body;
      return Response.json({}, { status: 400 });
    }
    return new Response(ReadableStream.from(play(stepCount++)), { headers: { "Content-Type": "text/event-stream" } });
  });
  const definition = {
    name: "visit",
    description: "",
    inputSchema: { type: "object", properties: { city: { type: "string" } } },
  };
  const tools = [toolDefinition({ ...definition, needsApproval: cause === "approval" }).server(() => "Visited")];
  const answers = new EventEmitter();
  const app = new Application(t, {
    async *generate({ params }) {
      for await (const event of chat({ ...params, adapter, tools, debug: false })) {
        if (params.messages.length === 1) {
          if (cause === "stop" && counts.stop === limit) return;
          counts.stop++;
        }
        yield event;
      }
    },
    onFinish: (answer) => answers.emit("answer", answer),
  });
  async function ask(id, text) {
    const ended = once(answers, "answer");
    assert.equal((await app.request("POST", "/chat", { messages: [question(id, text)] })).status, 202);
    return (await ended)[0];
  }
  const answer = await ask("q1", "First question");
  await ask("q2", "Next question");
  assert.ok(nextRequest, `the next request was not sent: ${app.errors}`);
  return { ...answer, nextRequest, counts };
}

function assertAcceptable(provider, { messages, status, nextRequest }, label) {
  const context = `${label}: ${nextRequest} after ${JSON.stringify(messages)}`;
  for (const text of textOf(messages)) assert.ok(nextRequest.includes(text), `missing text, ${context}`);
  const { calls, resultIds } = provider.findCalls(JSON.parse(nextRequest));
  assert.deepEqual(calls.map(({ id }) => id).sort(), resultIds.sort(), `unpaired call, ${context}`);
  for (const { input } of calls) assert.equal(typeof input, "object", `invalid arguments, ${context}`);
  const stored = JSON.stringify(messages);
  for (const text of ["call_visit", "Visited"])
    assert.equal(nextRequest.includes(text), stored.includes(text), `${text}, ${context}`);
  const isFinished = [
    status === "finished" || stored.includes("Visited"),
    status === "finished" && stored.includes("Step1"),
  ];
  for (const step of [0, 1]) {
    if (isFinished[step]) assert.ok(nextRequest.includes(`signed_state${step}`), `missing signature, ${context}`);
    else assert.ok(!nextRequest.includes(`state${step}`), `unfinished state, ${context}`);
  }
}

for (const [name, provider] of Object.entries(PROVIDERS)) {
  for (const cause of ["stop", "failure"]) {
    test(`${name} accepts the request after a ${cause} at any point`, async (t) => {
      const complete = await converse(t, provider, cause, Infinity);
      assert.deepEqual([complete.status, ...textOf(complete.messages)], ["finished", "Step0 text", "Step1 text"]);
      assertAcceptable(provider, complete, "complete");
      const limits = Array(complete.counts[cause]).keys();
      async function work() {
        for (const limit of limits)
          assertAcceptable(provider, await converse(t, provider, cause, limit), `event ${limit}`);
      }
      await Promise.all(Array.from({ length: CONCURRENCY }, work));
      t.diagnostic(`${complete.counts[cause]} interruptions`);
    });
  }

  test(`${name} accepts the request after an ignored approval`, async (t) => {
    const result = await converse(t, provider, "approval");
    assert.match(result.nextRequest, /The tool call was interrupted/);
    assertAcceptable(provider, result, "approval");
  });
}
