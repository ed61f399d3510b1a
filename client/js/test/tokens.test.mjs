// Tests of token minting.
import assert from "node:assert/strict";
import { it } from "node:test";

import { mint } from "../server/tokens.js";

it("mints equal tokens within one second", async (context) => {
  const mintAt = (nowMs) => {
    context.mock.method(Date, "now", () => nowMs);
    return mint("k".repeat(32), { read: "a", subject: "ann" });
  };
  assert.equal(await mintAt(1_767_225_600_100), await mintAt(1_767_225_600_900));
  assert.notEqual(await mintAt(1_767_225_600_900), await mintAt(1_767_225_601_000));
});
