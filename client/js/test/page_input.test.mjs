// The allow lists and the limits for a page's request. tests/client/ai/chats/test_input.py runs the same vectors.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { StreamProcessor } from "@tanstack/ai/client";
import { MessageBuilder } from "../server/ai-sdk/messages.js";
import * as aiSdk from "../server/ai-sdk/requests.js";
import { Transcript as AiSdkTranscript } from "../server/ai-sdk/transcript.js";
import { parseFileOrigins } from "../server/chats/file-urls.js";
import { createMatcher, readJsonObject, replaceLoneSurrogates } from "../server/chats/json.js";
import { UserLimits } from "../server/chats/user-limits.js";
import { selectRemoved } from "../server/chats/versions.js";
import { countEventValues, resolveResume, toAllowedResult } from "../server/tanstack/input.js";
import * as tanstack from "../server/tanstack/requests.js";
import { Transcript as TanStackTranscript } from "../server/tanstack/transcript.js";

const SUITE = JSON.parse(readFileSync(new URL("../../../tests/client/ai/vectors/page_input.json", import.meta.url)));
const ORIGINS = SUITE.fileOrigins.valid;

const custom = (name, value) => ({ type: "CUSTOM", name: `durable-streams.${name}`, value });

/** Functions that return everything that `generate` receives from a request, by frontend. */
const APPLY = {
  aiSdk(stored, body, removed = []) {
    const transcript = new AiSdkTranscript();
    for (const messages of [removed, stored]) {
      transcript.apply(transcript.toRecord(messages, { responseId: "r", isUpdate: true, retainsResult: false }));
    }
    const request = aiSdk.parseRequest({ answerId: "new", ...body });
    return { messages: aiSdk.applyRequest(transcript, request, "next", ["locate"], "ann", ORIGINS) };
  },
  tanstack(stored, body, removed = []) {
    const transcript = new TanStackTranscript();
    transcript.extend([removed, stored].map((add) => custom("messages-replaced", { keep: 0, add })));
    transcript.extend(SUITE.tanstackResponse);
    const request = tanstack.parseRequest(body);
    const events = tanstack.planRequest(transcript, request, ["locate"], "ann", ORIGINS);
    const resume = resolveResume(transcript, request.resume);
    transcript.extend(events);
    return { messages: transcript.messages, resume };
  },
};

/** Return the objects in a JSON value, except for those that belong to the application. */
function findObjects(value) {
  if (typeof value !== "object" || value === null) return [];
  const children = Object.entries(value).filter(([name]) => !SUITE.applicationFields.includes(name));
  const nested = children.flatMap(([, child]) => findObjects(child));
  return Array.isArray(value) ? nested : [value, ...nested];
}

test("the vectors list every field of the frameworks' message types", () => {
  const read = (name, path) => readFileSync(new URL(path, import.meta.resolve(name)), "utf8");
  const aiSdkTypes = read("ai", "../src/ui/ui-messages.ts");
  const declaration = /^(export )?interface \w*(Part|Source|Message|MessageMetadata|PartBase)\b.*?^}/gms;
  const tanstackTypes = read("@tanstack/ai", "../../src/types.ts").match(declaration).join("\n");
  const names = [...`${aiSdkTypes}\n${tanstackTypes}`.matchAll(/^ +(\w+)\??:/gm)].map(([, name]) => name);
  assert.ok(names.includes("providerMetadata") && names.includes("toolResultKind"));
  assert.deepEqual([...new Set(names.filter((name) => !SUITE.fields.includes(name)))], []);
});

for (const { name, frontend, stored, request } of SUITE.injections) {
  test(`${frontend}: no added field changes ${name}`, () => {
    const expected = structuredClone(APPLY[frontend](stored, request));
    assert.deepEqual(expected.messages[0], request.messages[0]);
    for (const value of SUITE.values) {
      const body = structuredClone(request);
      for (const object of findObjects([body.messages, body.resume])) {
        for (const field of SUITE.fields) object[field] ??= value;
      }
      assert.deepEqual(APPLY[frontend](stored, body), expected);
    }
  });
}

for (const { name, frontend, stored, request, result } of SUITE.requests) {
  test(`${frontend}: ${name}`, () => {
    const apply = () => APPLY[frontend](stored, request);
    if (result.status) assert.throws(apply, { status: result.status, message: new RegExp(result.error) });
    else assert.deepEqual(apply().messages[0], result.first);
  });
}

function buildQuestions(prefix, { messageCount, valueCount }) {
  const parts = [{ type: "data-rows", data: Array(valueCount).fill(0) }];
  return Array.from({ length: messageCount }, (_, index) => ({ id: `${prefix}${index}`, role: "user", parts }));
}

async function readBody(value, stored) {
  const init = { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(value) };
  let body;
  await new UserLimits().serve("user", false, async (meter) => {
    const messages = [{ parts: [{ output: stored }] }];
    body = await readJsonObject(new Request("http://app.test/", init), meter, async () => ({ messages }));
    return new Response();
  });
  return body;
}

for (const [frontend, apply] of Object.entries(APPLY)) {
  for (const { name, stored, sent, error } of SUITE.limits) {
    test(`${frontend}: ${name}`, async () => {
      const send = async () =>
        apply(buildQuestions("s", stored), await readBody({ messages: buildQuestions("q", sent) }));
      if (error) await assert.rejects(send, { status: 413, message: new RegExp(error) });
      else await send();
    });
  }
}

test("JSON inside a string counts as one value", async () => {
  const body = { path: "\\", text: `"${",".repeat(1_000_001)}` };
  assert.deepEqual(await readBody(body), body);
});

test("a matcher lists the keys of its value only once", (t) => {
  const ownKeys = t.mock.fn(Reflect.ownKeys);
  const matches = createMatcher(new Proxy({ a: 1 }, { ownKeys }));
  assert.deepEqual([{}, { a: 2 }, { a: 1 }].map(matches), [false, false, true]);
  assert.equal(ownKeys.mock.callCount(), 1);
});

for (const [frontend, apply] of Object.entries(APPLY)) {
  test(`${frontend}: a page supplies only allowed file URLs`, () => {
    function attach(url) {
      const parts = {
        aiSdk: { type: "file", mediaType: "image/png", url },
        tanstack: { type: "image", source: { type: "url", value: url } },
      };
      return [{ id: "q", role: "user", parts: [parts[frontend]] }];
    }
    for (const messages of SUITE.fileUrls.accepted.map(attach)) {
      assert.deepEqual(apply([], { messages }).messages[0], messages[0]);
    }
    for (const messages of SUITE.fileUrls.rejected.map(attach)) {
      assert.throws(() => apply([], { messages }), { status: 400, message: /URL of a file/ });
      // The backend can store any URL.
      assert.deepEqual(apply(messages, { messages, data: {} }).messages[0], messages[0]);
    }
  });

  for (const { name, removedCount, outputCount, error } of SUITE.chatLimits) {
    test(`${frontend}: ${name}`, () => {
      const base = SUITE.injections.find((item) => item.frontend === frontend && item.stored.length > 0);
      const body = structuredClone(base.request);
      const output = Array(outputCount).fill(0);
      const result = frontend === "aiSdk" ? { output } : { content: JSON.stringify(output) };
      Object.assign(body.messages.at(-1).parts.at(-1), result);
      const removed = [{ id: "old", role: "assistant", parts: [], metadata: { rows: Array(removedCount).fill(0) } }];
      const send = () => apply(base.stored, body, removed);
      if (error) assert.throws(send, { status: 413, message: new RegExp(error) });
      else send();
    });
  }
}

test("only events that can carry a page's values count against the limit", () => {
  for (const { event, count } of SUITE.eventValues) assert.equal(countEventValues(event), count);
});

test("removed versions are distinct regardless of key order, and each part is read once", (t) => {
  const ownKeys = t.mock.fn(Reflect.ownKeys);
  const shared = new Proxy({ type: "file" }, { ownKeys });
  const parts = [{ a: 1, b: 2 }, { b: 2, a: 1 }, { a: true, b: 2 }, { a: 3 }];
  const versions = parts.map((part) => ({ id: "q", parts: [shared, part] }));
  const selected = selectRemoved(versions, [{ id: "q", parts: [{ type: "file" }, { a: 3 }] }]);
  assert.equal(ownKeys.mock.callCount(), 1);
  assert.deepEqual(selected, [versions[0], versions[2]]);
});

const toolResult = (index) => ({ type: "TOOL_CALL_RESULT", toolCallId: `c${index}`, content: `${index}` });

function callTool(index) {
  return [
    custom("response-started", `r${index}`),
    { type: "TOOL_CALL_START", toolCallId: `c${index}`, toolCallName: "locate", parentMessageId: `a${index}` },
    { type: "TOOL_CALL_END", toolCallId: `c${index}` },
    custom("response-ended", `r${index}`),
  ];
}

const LONG_TURNS = {
  continuations: (indexes) => indexes.flatMap((index) => [...callTool(index), toolResult(index)]),
  "results for many earlier calls": (indexes) => [...indexes.flatMap(callTool), ...indexes.map(toolResult)],
};

for (const [name, buildEvents] of Object.entries(LONG_TURNS)) {
  test(`tanstack: ${name} take linear work`, (t) => {
    const { mock } = t.mock.method(StreamProcessor.prototype, "getMessages");
    function countCopiedMessages(callCount) {
      mock.resetCalls();
      const indexes = [...Array(callCount).keys()];
      const transcript = new TanStackTranscript();
      transcript.extend(buildEvents(indexes));
      const outputs = transcript.messages.map(({ parts }) => parts[0].output);
      assert.deepEqual(outputs, indexes);
      return mock.calls.flatMap(({ result }) => result).length;
    }
    assert.ok(countCopiedMessages(100) < 2.3 * countCopiedMessages(50));
  });
}

test("tanstack: a response can change the first message of a long turn", () => {
  const transcript = new TanStackTranscript();
  const delta = { type: "TEXT_MESSAGE_CONTENT", messageId: "last", delta: "ha" };
  transcript.extend([...Array(30).keys()].flatMap(callTool));
  transcript.extend([custom("response-started", "last"), delta, toolResult(0), delta]);
  assert.equal(transcript.messages.length, 31);
  assert.equal(transcript.messages[0].parts[0].output, 0);
  assert.equal(transcript.messages[30].parts[0].content, "haha");
});

for (const [frontend, apply] of Object.entries(APPLY)) {
  for (const template of SUITE.outputFiles.map((output) => JSON.stringify(output))) {
    test(`${frontend}: a tool result has only allowed file URLs in ${template}`, () => {
      function sendResult(url) {
        const base = SUITE.injections.find((item) => item.frontend === frontend && item.stored.length > 0);
        const body = structuredClone(base.request);
        const text = template.replace("URL", url);
        const fields = frontend === "aiSdk" ? { output: JSON.parse(text) } : { content: text };
        Object.assign(body.messages.at(-1).parts.at(-1), fields);
        apply(base.stored, body);
      }
      sendResult("https://example.com/new");
      assert.throws(() => sendResult("https://other.test/a"), { status: 400, message: /URL of a file/ });
    });
  }
}

test("fileOrigins must list origins", () => {
  assert.deepEqual(parseFileOrigins(ORIGINS), ORIGINS);
  for (const origin of SUITE.fileOrigins.invalid) {
    assert.throws(() => parseFileOrigins([origin]), /fileOrigins must list/);
  }
  assert.throws(() => parseFileOrigins(ORIGINS[0]), /must be an array/);
});

test("commas count as values only in a tool result that starts like JSON", () => {
  const content = ",".repeat(1_000_000);
  assert.deepEqual(toAllowedResult({ content }), { content });
  assert.throws(() => toAllowedResult({ content: `[${content}` }), { status: 413 });
});

test("the repair of surrogates otherwise equals a round trip through JSON", () => {
  const value = { ["__proto__"]: [undefined, Infinity, 1, null], missing: undefined, date: new Date(0), toJSON: true };
  assert.deepEqual(replaceLoneSurrogates(value), JSON.parse(JSON.stringify(value)));
  assert.deepEqual(replaceLoneSurrogates([{ text: "\ufeff\ud83d😀\ude00" }]), [{ text: "\ufeff\ufffd😀\ufffd" }]);
});

test("a page's tool output is not cloned for each chunk of the continuation", async (t) => {
  const clone = t.mock.method(globalThis, "structuredClone");
  const call = { type: "tool-locate", toolCallId: "c", state: "output-available", input: {}, output: ["large"] };
  const builder = new MessageBuilder({ id: "a", role: "assistant", metadata: {}, parts: [call] });
  await builder.feed([{ type: "text-start", id: "t" }], false);
  assert.deepEqual((await builder.build()).parts[0], call);
  assert.doesNotMatch(JSON.stringify(clone.mock.calls.map((entry) => entry.arguments)), /large/);
});

test("a chat with too many keys accepts its stored keys and a few new ones", async () => {
  const stored = Object.fromEntries(Array.from({ length: 100_001 }, (_, index) => [`k${index}`, null]));
  const rows = Array.from({ length: 1001 }, (_, index) => ({ [`new${index}`]: null }));
  await readBody({ output: [stored, rows.slice(1), rows.slice(1)] }, stored);
  await assert.rejects(readBody({ output: rows }, stored), /100000 different object keys/);
});

test("too many extreme numbers are rejected unless they are stored", async () => {
  const numbers = [...Array(100_000).fill(1e-51), -1e51];
  await readBody({ output: [numbers, 0, 1e-50, -1e50] }, numbers);
  await assert.rejects(readBody({ output: numbers }), /100000 numbers/);
});

test("the repair of surrogates allocates little memory for objects with an integer key", () => {
  const rows = Array(20_000).fill({ 1000: 0 });
  const initialBytes = process.memoryUsage().heapUsed;
  const copy = replaceLoneSurrogates(rows);
  assert.ok(process.memoryUsage().heapUsed - initialBytes < 2000 * copy.length);
});
