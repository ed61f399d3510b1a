// The load generator of ordinary_use.py.
//
// Usage: node ordinary_use.mjs OPTIONS_JSON
// It runs one row, and prints the results as JSON.
import { randomBytes, randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { AiSdkTab, Sidebar, TanStackTab } from "./tabs.mjs";

/** A user gives up after this time, which then counts as the latency. */
const TIMEOUT_MS = 10_000;
/** The pause between two actions of a user. */
const PAUSE_MS = 250;
const PHOTO_COUNT = 5;
/** A photo has 2 MB in Base64. */
const PHOTO_BYTES = 1_500_000;
const ANSWER_COUNT = 6;
const VISITOR_COUNT = 200;
const VISITOR_RAMP_MS = 5000;
const MEMBER_COUNT = 200;
const TABS_PER_MEMBER = 5;
/** The members arrive evenly over the duration of one long poll. */
const MEMBER_RAMP_MS = 15_000;
const MEMBER_QUESTIONS_PER_SAMPLE = 4;
/** The time for which the sidebars are idle before each question. */
const SIDEBAR_PAUSE_MS = 2000;

const { frontend, port, row, sampleCount, sidebarTenant } = JSON.parse(process.argv[2]);
const api = `http://127.0.0.1:${port}/api/chat`;
const Tab = frontend === "ai-sdk" ? AiSdkTab : TanStackTab;
/** @type {Record<string, number[]>} */
const latenciesMs = {};
/** @type {Record<string, number>} The number of timeouts, and of responses with each error status. */
const failures = {};

/** @param {string | number} kind */
function countFailure(kind) {
  failures[kind] ??= 0;
  failures[kind]++;
}

/**
 * Return the `fetch` of a browser, which counts the responses with an error status.
 * @param {{user?: string, tenant?: string}} login
 * @returns {typeof fetch}
 */
function createFetch(login) {
  return async (url, init) => {
    const headers = { ...Object.fromEntries(new Headers(init?.headers)), ...login };
    const response = await fetch(url, { ...init, headers });
    if (!response.ok) countFailure(response.status);
    return response;
  };
}

/**
 * Return the options for the tabs of a new chat.
 * @param {{user: string, tenant?: string}} login
 */
function createChat(login, id = randomUUID()) {
  return { api, id, fetch: createFetch(login) };
}

/** @param {Promise<unknown>} event */
async function waitWithTimeout(event) {
  const outcome = await Promise.race([event, sleep(TIMEOUT_MS, "timeout")]);
  if (outcome === "timeout") countFailure(outcome);
}

/**
 * Record the time from now until an event.
 * @param {string} latency
 * @param {Promise<unknown>} event
 */
async function measure(latency, event) {
  const startedAtMs = performance.now();
  await waitWithTimeout(event);
  latenciesMs[latency] ??= [];
  latenciesMs[latency].push(performance.now() - startedAtMs);
}

/**
 * Send a question, and wait for the first token of its answer.
 * @param {AiSdkTab | TanStackTab} tab
 */
async function measureFirstToken(tab) {
  const measurement = measure("first token", tab.waitForAnswers(tab.answerCount + 1));
  tab.send();
  await measurement;
}

/**
 * Start operations evenly over a period, and return their results.
 * @template Result
 * @param {number} count
 * @param {number} periodMs
 * @param {(index: number) => Promise<Result>} operation
 */
function spread(count, periodMs, operation) {
  const operations = Array.from({ length: count }, async (_, index) => {
    await sleep((periodMs * index) / count);
    return operation(index);
  });
  return Promise.all(operations);
}

/** A user uploads 10 MB of photos, and then repeatedly opens the chat and asks a further question. */
async function runPhotos() {
  const chat = createChat({ user: randomUUID() });
  let tab = new Tab(chat);
  for (let index = 0; index < PHOTO_COUNT; index++) {
    await waitWithTimeout(tab.send(randomBytes(PHOTO_BYTES).toString("base64")));
    await sleep(PAUSE_MS);
  }
  for (let index = 0; index < sampleCount; index++) {
    tab.close();
    tab = new Tab(chat);
    await measure("load", tab.waitForAnswers(PHOTO_COUNT + index));
    await sleep(PAUSE_MS);
    await measureFirstToken(tab);
    await sleep(PAUSE_MS);
  }
}

/** A user starts six long answers, closes one tab, reloads the other five, and stops the answers. */
async function runTabs() {
  const login = { user: randomUUID() };
  for (let index = 0; index < sampleCount; index++) {
    const chats = Array.from({ length: ANSWER_COUNT }, () => createChat(login, `long-${randomUUID()}`));
    const senders = chats.map((chat) => new Tab(chat));
    await sleep(PAUSE_MS);
    await Promise.all(senders.map(measureFirstToken));
    await sleep(PAUSE_MS);
    for (const tab of senders) tab.close();
    const tabs = chats.slice(1).map((chat) => new Tab(chat));
    await Promise.all(tabs.map((tab) => measure("load", tab.waitForAnswers(1))));
    await sleep(PAUSE_MS);
    await waitWithTimeout(Promise.all([senders[0], ...tabs].map((tab) => tab.stop())));
    await sleep(PAUSE_MS);
    for (const tab of tabs) tab.close();
  }
}

/** 200 visitors open one link within five seconds, and then watch the owner's further answers. */
async function runVisitors() {
  const chat = createChat({ user: randomUUID() });
  const owner = new Tab(chat);
  await waitWithTimeout(owner.send());
  const response = await chat.fetch(`${api}/${chat.id}/share`, {
    method: "POST",
    headers: { "content-type": "application/json" },
    body: "{}",
  });
  const { shareId } = await response.json();
  const visitors = await spread(VISITOR_COUNT, VISITOR_RAMP_MS, async () => {
    const tab = new Tab({ api, shareId, fetch: createFetch({}) });
    await measure("load", tab.waitForAnswers(1));
    return tab;
  });
  // Each answer costs several requests of every visitor, so there is only one.
  await sleep(PAUSE_MS);
  const measurements = visitors.map((tab) => measure("first token", tab.waitForAnswers(2)));
  owner.send();
  await Promise.all(measurements);
}

/** 200 members of one tenant each start a chat and open it in five tabs. Some then ask a further question. */
async function runTenant() {
  const tenant = randomUUID();
  const firstTabs = await spread(MEMBER_COUNT, MEMBER_RAMP_MS, async (index) => {
    const chat = createChat({ tenant, user: `member-${index}` });
    const first = new Tab(chat);
    await waitWithTimeout(first.send());
    const others = Array.from({ length: TABS_PER_MEMBER - 1 }, () => new Tab(chat));
    await Promise.all(others.map((tab) => measure("load", tab.waitForAnswers(1))));
    return first;
  });
  const questionCount = Math.min(MEMBER_QUESTIONS_PER_SAMPLE * sampleCount, MEMBER_COUNT);
  await spread(questionCount, questionCount * PAUSE_MS, (index) => measureFirstToken(firstTabs[index]));
}

/**
 * Members of a tenant with 2,000 chats open their sidebars. Some members then start a chat, one after another.
 * @param {number} sidebarCount
 */
async function runSidebars(sidebarCount) {
  const sidebars = Array.from({ length: sidebarCount }, (_, index) => {
    return new Sidebar({ api, fetch: createFetch({ tenant: sidebarTenant, user: `member-${index}` }) });
  });
  await Promise.all(sidebars.map((sidebar) => measure("load", sidebar.waitForChat("chat-0"))));
  for (let index = 0; index < sampleCount; index++) {
    const chat = createChat({ tenant: sidebarTenant, user: `member-${index}` });
    const tab = new Tab(chat);
    await sleep(SIDEBAR_PAUSE_MS);
    const updates = sidebars.map((sidebar) => measure("list update", sidebar.waitForChat(chat.id)));
    await Promise.all([measureFirstToken(tab), ...updates]);
  }
}

const rows = {
  photos: runPhotos,
  tabs: runTabs,
  visitors: runVisitors,
  tenant: runTenant,
  "one-sidebar": () => runSidebars(1),
  sidebars: () => runSidebars(MEMBER_COUNT),
};
await rows[row]();
console.log(JSON.stringify({ latenciesMs, failures }));
