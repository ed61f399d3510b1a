// The load generator of isolation.py.
//
// Usage: node isolation.mjs OPTIONS_JSON
// It prints a line when the measurement starts, and then the results as JSON.
import { setTimeout as sleep } from "node:timers/promises";
import { AiSdkPage, TanStackPage } from "./pages.mjs";

const SETUP_CONCURRENCY = 32;
/** The tabs start evenly over the duration of one long poll. */
const RAMP_MS = 15_000;
const PROBE_INTERVAL_MS = 500;
const PROBE_TIMEOUT_MS = 30_000;
/** The shortest time between the starts of two requests of a tab. */
const TAB_INTERVAL_MS = 1000;
const SMALL_CHAT = ["Hello"];
/** 3.6 MB of text. */
const LARGE_CHAT = Array(2000).fill("word ".repeat(360));

const options = JSON.parse(process.argv[2]);
const { language, frontend, port, tabCount, seconds, accountCount, attackPattern, attackRate, hasChatLists } = options;
/** Only the TypeScript handlers have routes for sharing and for the list of chats. */
const isTypeScript = language === "typescript";
/** @type {Record<string, Record<string, number>>} How often each activity had each outcome. */
const outcomes = {};

/**
 * @param {string | undefined} user
 * @param {string} [chatId]
 */
function openPage(user, chatId = crypto.randomUUID()) {
  if (frontend === "ai-sdk") return new AiSdkPage(port, user, chatId);
  return new TanStackPage(port, user, chatId);
}

/**
 * @param {string} user
 * @param {string[]} questions
 */
async function createChat(user, questions) {
  const page = openPage(user);
  await page.ask(questions);
  await page.load();
  return page;
}

/**
 * Run an operation, and count its outcome.
 * @param {string} activity
 * @param {() => Promise<unknown>} operation
 */
async function record(activity, operation) {
  outcomes[activity] ??= { ok: 0 };
  let outcome = "ok";
  try {
    await operation();
  } catch (error) {
    outcome = error.code ?? error.message;
  }
  outcomes[activity][outcome] ??= 0;
  outcomes[activity][outcome]++;
}

/**
 * @param {string} activity
 * @param {number} intervalMs
 * @param {() => Promise<unknown>} operation
 */
async function repeat(activity, intervalMs, operation) {
  for (;;) await Promise.all([record(activity, operation), sleep(intervalMs)]);
}

/**
 * @param {string} activity
 * @param {number} connectionCount
 * @param {() => Promise<unknown>} operation
 */
function attack(activity, connectionCount, operation) {
  if (!new RegExp(attackPattern).test(activity)) return;
  for (let index = 0; index < connectionCount; index++) repeat(activity, 1000 / attackRate, operation);
}

async function openIdleTabs() {
  const users = Array.from({ length: tabCount }, (_, index) => `idle-${index}`);
  const pages = [];
  const workers = Array.from({ length: SETUP_CONCURRENCY }, async () => {
    while (users.length > 0) pages.push(await createChat(users.pop(), SMALL_CHAT));
  });
  await Promise.all(workers);
  const starts = pages.map(async (page, index) => {
    await sleep((RAMP_MS * index) / tabCount);
    repeat("idle tabs: polls", TAB_INTERVAL_MS, () => page.poll());
    if (hasChatLists && isTypeScript) repeat("idle tabs: polls", TAB_INTERVAL_MS, () => page.pollList());
  });
  await Promise.all(starts);
}

/**
 * Create a hostile user's chats, and return a function that starts all attacks on them at once.
 * @param {string} user
 */
async function prepareAttacks(user) {
  const small = await createChat(user, SMALL_CHAT);
  const large = await createChat(user, LARGE_CHAT);
  const visitor = isTypeScript ? openPage(undefined, `shared/${await large.share()}`) : undefined;
  await visitor?.load();
  return () => {
    attack("hostile user: long answers", 40, () => openPage(user, `long-${crypto.randomUUID()}`).ask(SMALL_CHAT));
    attack("hostile user: small sends", 10, () => openPage(user).ask(SMALL_CHAT));
    attack("hostile user: large sends", 1, () => openPage(user).ask(LARGE_CHAT));
    attack("hostile user: resumes", 20, () => large.resume());
    attack("hostile user: loads", 40, () => large.download());
    attack("hostile user: polls", 200, () => small.poll());
    if (!visitor) return;
    attack("anonymous: loads of a shared chat", 10, () => visitor.download());
    attack("anonymous: polls of a shared chat", 100, () => visitor.poll());
  };
}

/** Ask on a fixed schedule, so that a slow answer does not delay the next sample. Return the times to first token. */
async function measureFirstTokens() {
  const samplesMs = [];
  async function probe() {
    const sentAtMs = performance.now();
    const firstTokenAtMs = await Promise.race([openPage("measured").ask(SMALL_CHAT), sleep(PROBE_TIMEOUT_MS)]);
    if (firstTokenAtMs === undefined) throw new Error("timeout");
    samplesMs.push(firstTokenAtMs - sentAtMs);
  }
  const probes = Array.from({ length: (seconds * 1000) / PROBE_INTERVAL_MS }, async (_, index) => {
    await sleep((index + 1) * PROBE_INTERVAL_MS);
    await record("measured user: answers", probe);
  });
  await Promise.all(probes);
  return samplesMs;
}

const attackers = [];
for (let index = 0; index < accountCount; index++) attackers.push(await prepareAttacks(`hostile-${index}`));
await openIdleTabs();
await createChat("measured", SMALL_CHAT);
console.log("ready to measure");
for (const startAttacks of attackers) startAttacks();
attack("anonymous: made-up share IDs", 25, () => openPage(undefined, `shared/${crypto.randomUUID()}`).download());
const firstTokensMs = await measureFirstTokens();
console.log(JSON.stringify({ firstTokensMs, outcomes }));
