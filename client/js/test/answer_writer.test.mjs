// When the writer of an answer appends. The clock advances only when a test says so.
import assert from "node:assert/strict";
import { describe, it } from "node:test";
import { setImmediate as settle } from "node:timers/promises";
import { AnswerWriter } from "../server/answer-writer.js";

const TICK_MS = 50;

const FORMATS = {
  "AI SDK": {
    start: { type: "start" },
    partStart: (id) => ({ type: "text-start", id }),
    text: (id, delta) => ({ type: "text-delta", id, delta }),
  },
  "TanStack AI": {
    start: { type: "RUN_STARTED" },
    partStart: (messageId) => ({ type: "TEXT_MESSAGE_START", messageId }),
    text: (messageId, delta) => ({ type: "TEXT_MESSAGE_CONTENT", messageId, delta }),
  },
};

/** Start a writer. `emit` passes chunks to it, and `tick` advances the clock. Both return the resulting appends. */
function startWriter(context, ticksPerAppend) {
  context.mock.timers.enable({ apis: ["setTimeout", "setInterval", "Date"] });
  context.mock.method(performance, "now", () => Date.now());
  const appends = [];
  const cluster = {
    async send(_method, _path, { body }) {
      appends.push(JSON.parse(body));
      return { headers: {} };
    },
  };
  const writer = new AnswerWriter(cluster, "answer", {
    appendHeaders: async () => ({}),
    lease: { sendHeartbeats: async () => {}, recordRenewal() {} },
    ticksPerAppend,
    finishType: "end",
    toStored: (chunk) => [chunk],
  });
  let source;
  const chunks = new ReadableStream({ start: (controller) => (source = controller) });
  writer.toSource(() => chunks).next();

  async function takeAppends() {
    await settle();
    return appends.splice(0);
  }

  return {
    emit(...newChunks) {
      for (const chunk of newChunks) source.enqueue(chunk);
      return takeAppends();
    },
    tick() {
      context.mock.timers.tick(TICK_MS);
      return takeAppends();
    },
  };
}

for (const [name, { start, partStart, text }] of Object.entries(FORMATS)) {
  describe(name, () => {
    it("appends the start of the answer and the first text of each part at once", async (context) => {
      const { emit, tick } = startWriter(context);
      assert.deepEqual(await emit(start), [[start]]);
      // Providers reuse the ID of a part in later steps.
      for (const id of ["a", "b", "a"]) {
        assert.deepEqual(await emit(partStart(id), text(id, "")), []);
        assert.deepEqual(await emit(text(id, "one")), [[partStart(id), text(id, "one")]]);
        assert.deepEqual(await emit(text(id, "two"), text(id, "three")), []);
        assert.deepEqual(await tick(), [[text(id, "twothree")]]);
      }
    });

    it("needs one append for the first text if the stream already has a start chunk", async (context) => {
      const { emit } = startWriter(context);
      assert.deepEqual(await emit(partStart("a"), text("a", "one")), [[partStart("a"), text("a", "one")]]);
    });

    it("lets the later text of interleaved parts wait for the tick", async (context) => {
      const { emit, tick } = startWriter(context);
      for (const id of ["a", "b"]) {
        assert.deepEqual(await emit(text(id, "one")), [[text(id, "one")]]);
        await tick();
      }
      assert.deepEqual(await emit(text("a", "two"), text("b", "two")), []);
      assert.deepEqual(await tick(), [[text("a", "two"), text("b", "two")]]);
    });

    it("appends many small parts at most twice per interval", async (context) => {
      const ticksPerAppend = 2;
      const intervalCount = 3;
      const { emit, tick } = startWriter(context, ticksPerAppend);
      const emitted = [];
      const appends = [];
      for (let tickCount = 0; tickCount < intervalCount * ticksPerAppend; tickCount++) {
        for (let index = 0; index < 20; index++) {
          const chunks = [partStart(`${index}`), text(`${index}`, "x"), start];
          emitted.push(...chunks);
          for (const chunk of chunks) appends.push(...(await emit(chunk)));
        }
        appends.push(...(await tick()));
      }
      assert.equal(appends.length, 2 * intervalCount);
      assert.deepEqual(appends.flat(), emitted);
    });
  });
}
