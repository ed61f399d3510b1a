// The allow lists and the limits for a page's request. tests/client/ai/test_page_input.py runs the same vectors.
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import * as aiSdk from "../server/ai-sdk/requests.js";
import { Transcript as AiSdkTranscript } from "../server/ai-sdk/transcript.js";
import { createMatcher, readJsonObject } from "../server/chats/json.js";
import { resolveResume } from "../server/tanstack/input.js";
import * as tanstack from "../server/tanstack/requests.js";
import { Transcript as TanStackTranscript } from "../server/tanstack/transcript.js";

const SUITE = JSON.parse(readFileSync(new URL("../../../tests/client/ai/vectors/page_input.json", import.meta.url)));

/** Functions that return everything that `generate` receives from a request, by frontend. */
const APPLY = {
  aiSdk(stored, body) {
    const transcript = new AiSdkTranscript();
    transcript.apply(transcript.toRecord(stored, { responseId: "r", isUpdate: true, retainsResult: false }));
    const request = aiSdk.parseRequest({ answerId: "new", ...body });
    return { messages: aiSdk.applyRequest(transcript, request, "next", ["locate"]) };
  },
  tanstack(stored, body) {
    const transcript = new TanStackTranscript();
    transcript.extend([{ type: "CUSTOM", name: "durable-streams.messages-replaced", value: { keep: 0, add: stored } }]);
    transcript.extend(SUITE.tanstackResponse);
    const request = tanstack.parseRequest(body);
    const events = tanstack.planRequest(transcript, request, ["locate"]);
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

function readBody(value) {
  const init = { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(value) };
  return readJsonObject(new Request("http://app.test/", init));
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
