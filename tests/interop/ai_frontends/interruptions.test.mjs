// Interrupts an answer after every event, and checks the next request that the provider's real package sends.
// It uses the handler's rules without its I/O.
import assert from "node:assert/strict";
import { test } from "node:test";
import { chat, toolDefinition } from "@tanstack/ai";
import { question, textOf } from "./application.mjs";
import { PROVIDERS } from "./providers.mjs";

const load = (name) => import(`./node_modules/durable-streams-cluster/server/tanstack/${name}.js`);
const { customEvent, FAILED, RESPONSE_STARTED, ResponseEncoder, STOPPED } = await load("events");
const { toPrompt } = await load("prompt");
const { parseRequest, planRequest } = await load("requests");
const { Transcript } = await load("transcript");

/**
 * Store an answer, and ask another question. A stop follows `limit` events of `chat()`, and a failure follows `limit`
 * events of the provider.
 */
async function converse(provider, cause, limit) {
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
  const transcript = new Transcript();
  const store = (events) => transcript.extend(JSON.parse(JSON.stringify(events)));
  function ask(runId, text) {
    store(planRequest(transcript, parseRequest({ messages: [question(text, text)] }), []));
    store([customEvent(RESPONSE_STARTED, runId)]);
    return chat({ messages: toPrompt(transcript.messages), threadId: "chat", runId, adapter, tools, debug: false });
  }
  /** Store the events, and return those that end the response. */
  async function write(events) {
    const encoder = new ResponseEncoder({ threadId: "chat", runId: "first" }, { clientTools: [] });
    store(encoder.start());
    for await (const event of events) {
      if (cause === "stop" && counts.stop === limit) return encoder.interrupt(STOPPED);
      // The expiry of the lease appends the same events after a crash.
      if (event.type === "RUN_ERROR") return encoder.interrupt(FAILED);
      counts.stop++;
      store(encoder.encode(event));
    }
    return encoder.finish();
  }
  store(await write(ask("first", "First question")));
  const answer = transcript.findAnswer("first");
  let lastEvent;
  for await (const event of ask("next", "Next question")) lastEvent = event;
  assert.ok(nextRequest, `the next request was not sent: ${lastEvent?.message}`);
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
    if (isFinished[step]) assert.ok(nextRequest.includes(provider.keptState + step), `missing state, ${context}`);
    else assert.ok(!nextRequest.includes(`state${step}`), `unfinished state, ${context}`);
  }
}

for (const [name, provider] of Object.entries(PROVIDERS)) {
  for (const cause of ["stop", "failure"]) {
    test(`${name} accepts the request after a ${cause} at any point`, async (t) => {
      const complete = await converse(provider, cause, Infinity);
      assert.deepEqual([complete.status, ...textOf(complete.messages)], ["finished", "Step0 text", "Step1 text"]);
      assertAcceptable(provider, complete, "complete");
      for (let limit = 0; limit < complete.counts[cause]; limit++) {
        assertAcceptable(provider, await converse(provider, cause, limit), `event ${limit}`);
      }
      t.diagnostic(`${complete.counts[cause]} interruptions`);
    });
  }

  test(`${name} accepts the request after an ignored approval`, async () => {
    const result = await converse(provider, "approval");
    assert.match(result.nextRequest, /The tool call was interrupted/);
    assertAcceptable(provider, result, "approval");
  });
}
