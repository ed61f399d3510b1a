// Tests of the request with which a page stops an answer.
import assert from "node:assert/strict";
import { test } from "node:test";
import { ChatRoutes } from "../ai-sdk/routes.js";
import { Backend } from "../tanstack/backend.js";

const CLIENTS = {
  "an AI SDK page": (fetch) => new ChatRoutes({ id: "c", fetch, headers: { "Content-Type": "text/plain" } }),
  "a TanStack AI page": (fetch) => new Backend("/api/chat/c", { fetch }),
};

for (const [name, createClient] of Object.entries(CLIENTS)) {
  test(`the Stop of ${name} is JSON, so that a CSRF check does not take it for a form`, async (context) => {
    const fetch = context.mock.fn(async () => new Response(null, { status: 204 }));
    await createClient(fetch).stop("r");
    const { method, headers, body } = fetch.mock.calls[0].arguments[1];
    assert.deepEqual([method, new Headers(headers).get("content-type"), body], ["POST", "application/json", "{}"]);
  });
}
