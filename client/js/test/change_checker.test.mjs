// The reads that the polls of one chat share.
import assert from "node:assert/strict";
import { test } from "node:test";
import { ChangeChecker } from "../server/ai-sdk/changes.js";
import { RequestError } from "../server/chats/errors.js";

test("a poll does not fail because another user of the chat has exceeded a limit", async () => {
  const checker = new ChangeChecker({
    describe: async () => ({ nextOffset: "1" }),
    read: async ({ user }) => {
      if (user === "ann") throw new RequestError("Too many large chats are in use at once. Try again.", 429);
      return { nextOffset: "1", items: [{ responseId: "newest" }] };
    },
  });
  const [refused, served] = ["ann", "bob"].map((user) => checker.readNewestId({ path: "chat", user }));
  await assert.rejects(refused, { status: 429 });
  assert.equal(await served, "newest");
});
