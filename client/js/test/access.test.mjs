// The repeated check of a member who follows another member's answer. The clock advances only when a test says so.
import assert from "node:assert/strict";
import { once } from "node:events";
import { it } from "node:test";
import { setImmediate as settle } from "node:timers/promises";
import { followResponse } from "../server/ai-sdk/responses.js";
import { ACCESS_ENDED_TEXT } from "../server/chats/access.js";

const MESSAGE = { id: "a", role: "assistant", metadata: { responseId: "r" }, parts: [] };

/** Follow a silent response, which ends when the test calls `finish`. */
function follow(context, hasAccess) {
  context.mock.timers.enable({ apis: ["setTimeout", "setInterval"] });
  const errors = [];
  let finish;
  const finished = new Promise((resolve) => (finish = resolve));
  const store = {
    async *follow(_chat, _path, _offset, signal) {
      await Promise.race([finished, once(signal, "abort")]);
      yield { items: [{ type: "data-later", data: 1 }, { type: "finish" }] };
    },
  };
  const backend = { store, onError: (error) => errors.push(error) };
  const response = followResponse(backend, { path: "chat" }, MESSAGE, [], hasAccess);
  async function advance(seconds) {
    for (let second = 0; second < seconds; second++) {
      await settle();
      context.mock.timers.tick(1000);
    }
    await settle();
  }
  return { response, errors, finish, advance };
}

const REFUSALS = {
  refuses: { hasAccess: async () => false, seconds: 5, errorCount: 0 },
  fails: { hasAccess: () => Promise.reject(new Error("down")), seconds: 5, errorCount: 1 },
  hangs: { hasAccess: () => new Promise(() => {}), seconds: 15, errorCount: 1 },
};

for (const [name, { hasAccess, seconds, errorCount }] of Object.entries(REFUSALS)) {
  it(`ends the stream with an error if the check ${name}`, async (context) => {
    const { response, errors, finish, advance } = follow(context, hasAccess);
    const reading = response.text();
    await advance(seconds);
    finish();
    const events = (await reading).split("\n\n").filter((event) => event.startsWith("data: {"));
    assert.deepEqual(events, [`data: ${JSON.stringify({ type: "error", errorText: ACCESS_ENDED_TEXT })}`]);
    assert.equal(errors.length, errorCount);
  });
}

for (const end of ["the answer ends", "the page disconnects"]) {
  it(`repeats the check until ${end}`, async (context) => {
    const hasAccess = context.mock.fn(async () => true);
    const { response, errors, finish, advance } = follow(context, hasAccess);
    await advance(180);
    if (end === "the answer ends") {
      finish();
      assert.match(await response.text(), /"type":"finish"/);
    } else {
      await response.body.cancel();
    }
    await advance(60);
    assert.equal(hasAccess.mock.callCount(), 36);
    assert.deepEqual(errors, []);
  });
}
