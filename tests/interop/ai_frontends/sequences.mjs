// Drives two tabs through random actions, and compares them with each other, a fresh page and the stored messages.
// Usage: node sequences.mjs FIRST_SEED:END_SEED CLUSTER_URL BACKEND_URL...
import assert from "node:assert/strict"
import { createHash } from "node:crypto"
import { setTimeout as sleep } from "node:timers/promises"
import { durableStreamConnection } from "@durable-streams/tanstack-ai-transport"
import { ChatClient } from "tanstack-1"
import { chatConnection } from "./tanstack.js"

const [seeds, cluster, ...backends] = process.argv.slice(2)
const STEP_COUNT = 8
const CONCURRENCY = 8
const MAX_FAILURES = 5
const ACTIONS = ["send", "send", "send", "stop", "edit", "replace", "regenerate", "approve", "reload", "lag"]
const BEHAVIORS = ["text", "reasoning", "client_tool", "client_approval"]
const HANGING_BEHAVIORS = ["text-hangs", "reasoning-hangs", "client_tool-hangs"]
const AGENT_BEHAVIORS = ["server_tool", "server_approval", "server_approval"]
const IMAGE = { type: "image", source: { type: "url", value: "https://example.com/cat.png" } }
const TOOL = { __toolSide: "client", description: "", execute: async ({ city }) => ({ city, temperature: -7 }) }
const TOOLS = [
  { ...TOOL, name: "client_tool" },
  { ...TOOL, name: "client_approval", needsApproval: true },
]

const counts = {}
const count = (name) => (counts[name] = (counts[name] ?? 0) + 1)
const questionsOf = (messages) => messages.filter(({ role }) => role === "user").map(({ parts }) => parts[0].content)

/** Remove the page's own clock, and the empty metadata that TanStack AI adds after a run but not after a snapshot. */
function comparable(messages) {
  const isIgnored = (key, value) => key === "createdAt" || (key === "metadata" && isEmpty(value))
  const isEmpty = (metadata) => ["{}", '{"tanstack":{}}'].includes(JSON.stringify(metadata))
  return JSON.parse(JSON.stringify(messages, (key, value) => (isIgnored(key, value) ? undefined : value)))
}

async function eventually(check) {
  for (let delayMs = 20, deadline = Date.now() + 20_000; ; await sleep((delayMs *= 1.3))) {
    try {
      return await check()
    } catch (error) {
      if (Date.now() > deadline) throw error
    }
  }
}

/** A chat, and what its users have asked for. The text of each question is unique. */
class Chat {
  sent = new Set()
  accepted = new Set()
  /** The questions that a user has seen and then edited or discarded. No others may disappear. */
  removable = new Set()
  requestCount = 0
  errors = []

  constructor(id, user) {
    this.path = `/chats/${encodeURIComponent(id)}`
    this.cookie = `user=${user}`
  }

  get = async (path) => (await fetch(backends[0] + path, { headers: { cookie: this.cookie } })).json()
}

/** A page. Tab 0 reads through ReadProxy with a cookie, and tab 1 from the cluster with short-lived tokens. */
class Tab {
  tokenCount = 0
  isLoaded = false
  #lag
  catchUp = () => {}

  /** With a `history`, the tab uses the official transport, and reads through ReadProxy. */
  constructor(chat, index, history) {
    this.chat = chat
    const token = () => (this.tokenCount++, chat.get("/token"))
    const reads = index === 0 ? { url: `${backends[0]}/streams` } : { url: `${cluster}/v1/stream/`, token }
    const api = backends[index] + chat.path
    const options = history
      ? this.#useOfficialTransport(api, `${backends[index]}/streams`, history)
      : { connection: chatConnection({ api, ...reads, fetch: this.#fetch }) }
    this.stop ??= options.connection.stop
    const onChunk = (event) => {
      this.isLoaded ||= event.type === "MESSAGES_SNAPSHOT"
      if (event.type === "RUN_ERROR") chat.errors.push(event.message)
    }
    this.client = new ChatClient({ threadId: chat.path, tools: TOOLS, onChunk, ...options })
    this.client.attach()
    this.client.subscribe()
  }

  #useOfficialTransport(sendUrl, root, { messages, path, offset, lastResponseId }) {
    const forwardedProps = { lastResponseId }
    const readUrl = `${root}/${path.split("/").map(encodeURIComponent).join("/")}`
    const headers = { cookie: this.chat.cookie }
    this.isLoaded = true
    this.stop = () => this.#fetch(`${sendUrl}/stop/${forwardedProps.lastResponseId || "none"}`, { method: "POST" })
    return {
      connection: durableStreamConnection({ sendUrl, readUrl, headers, initialOffset: offset, fetchClient: this.#fetch }),
      initialMessages: messages,
      forwardedProps,
      onCustomEvent(name, value) {
        if (name === "durable-streams.response-started") forwardedProps.lastResponseId = value
      },
    }
  }

  #fetch = async (url, init) => {
    const { chat } = this
    const headers = new Headers(init.headers)
    if (!url.startsWith(cluster)) headers.set("cookie", chat.cookie)
    if (!url.includes(chat.path)) {
      const response = await fetch(url, { ...init, headers })
      const transform = async (bytes, output) => (await this.#lag, output.enqueue(bytes))
      return new Response(response.body.pipeThrough(new TransformStream({ transform })), response)
    }
    chat.requestCount++
    const response = await fetch(url, { ...init, headers }).finally(() => chat.requestCount--)
    if (!response.ok && response.status !== 409) chat.errors.push(`status ${response.status}`)
    if (!init.body) return response
    const { messages, resume } = JSON.parse(init.body)
    const [question] = questionsOf(messages.slice(-1))
    count(`${resume ? "approval" : question ? "question" : "tool result"} ${response.status}`)
    if (question && response.ok) chat.accepted.add(question)
    if (chat.sent.delete(question) && !response.ok) chat.errors.push(`the new message "${question}" was rejected`)
    return response
  }

  /** Delay the tab's reads until `catchUp`, which makes it stale. */
  lag() {
    this.catchUp()
    this.#lag = new Promise((resolve) => (this.catchUp = resolve))
  }

  close() {
    this.catchUp()
    this.client.unsubscribe()
  }

  get state() {
    const { client } = this
    const hasBusyStatus = ["submitted", "streaming"].includes(client.getStatus())
    return {
      messages: comparable(client.getMessages()),
      approvals: client.getInterrupts().map(({ id }) => id),
      isBusy: !this.isLoaded || hasBusyStatus || client.getIsLoading() || client.getSessionGenerating(),
    }
  }
}

/** Wait until all tabs are idle and show the stored messages. Stop a response that would never end. */
async function assertAgree(chat, tabs) {
  for (const tab of tabs) tab.catchUp()
  await eventually(async () => {
    const { isBusy, messages } = tabs[0].state
    if (isBusy && questionsOf(messages).at(-1)?.endsWith("-hangs")) await tabs[0].stop()
    assert.equal(chat.requestCount, 0)
    const expected = { ...tabs[0].state, isBusy: false }
    for (const tab of tabs) assert.deepEqual(tab.state, expected)
    assert.deepEqual(comparable(await chat.get(`${chat.path}/messages`)), expected.messages)
    const shown = questionsOf(expected.messages)
    const lost = [...chat.accepted].filter((text) => !shown.includes(text) && !chat.removable.has(text))
    assert.deepEqual({ lost, shown }, { lost: [], shown: [...new Set(shown)].filter((q) => chat.accepted.has(q)) })
  })
  assert.deepEqual(chat.errors, [])
}

/** Start an action without waiting for its result. */
function act(tab, action, text, pick) {
  const { chat, client } = tab
  const messages = client.getMessages()
  const [approval] = client.getInterrupts()
  const index = pick(messages.flatMap(({ role }, index) => (role === "user" ? [index] : [])))
  const parts = [{ type: "text", content: text }, ...pick([[], [], [], [IMAGE]])]
  const send = (whenBusy) => (chat.sent.add(text), client.sendMessage({ content: parts }, undefined, { whenBusy }))
  const truncate = (length, ...added) => {
    for (const question of questionsOf(messages.slice(length))) chat.removable.add(question)
    client.setMessagesManually([...messages.slice(0, length), ...added])
  }
  if (action === "lag") return tab.lag()
  if (action === "stop") return chat.usesLibraryStop ? client.stop() : tab.stop()
  // TanStack AI refuses a new message until the user has answered the approval of a client tool.
  if (approval && (action === "approve" || (action === "send" && approval.canResolve))) {
    const approved = pick([true, false])
    if (approval.canResolve) return approval.resolveInterrupt(approved)
    return client.resumeInterruptsUnsafe([{ interruptId: approval.id, status: "resolved", payload: { approved } }])
  }
  if (action === "send" || action === "approve" || index === undefined) return send(pick(["queue", "interrupt"]))
  if (action === "replace") return truncate(index), send("interrupt")
  if (action === "edit") truncate(index, { ...messages[index], parts })
  else truncate(index + 1)
  return client.reload()
}

async function runSequence(seed, trace) {
  const isAgent = seed % 3 === 0
  const chat = new Chat(`${isAgent ? "agent" : "model"} ä%41?#${seed}`, `user${seed}`)
  // The official transport sends neither tools nor approvals, and its page must reload after a conflict.
  const isOfficial = seed % 5 === 4
  // The library's own `stop` disables client tools and approvals in its tab, and does not tell the connection.
  chat.usesLibraryStop = seed % 10 === 3
  const behaviors = [...BEHAVIORS, ...HANGING_BEHAVIORS, ...(isAgent ? AGENT_BEHAVIORS : [])].filter(
    (name) => !(isOfficial || chat.usesLibraryStop) || !/client_tool$|approval/.test(name),
  )
  const open = async (index) => new Tab(chat, index, isOfficial && (await chat.get(chat.path)))
  const tabs = [await open(0), await open(1)]
  try {
    for (let step = 0; step < STEP_COUNT; step++) {
      const bytes = [...createHash("sha256").update(`${seed} ${step}`).digest()]
      const pick = (choices) => choices[bytes.pop() % choices.length]
      const index = pick([0, 1])
      const action = pick(tabs[index].state.approvals.length ? [...ACTIONS, ...ACTIONS.map(() => "approve")] : ACTIONS)
      const text = `${step} ${pick(behaviors)}`
      const pause = isOfficial ? "settle" : pick([0, 20, 100, 300, "settle", "settle"])
      trace.push(`tab ${index}: ${action} (${text}), then ${pause}`)
      count(tabs[index].state.isBusy ? "action while busy" : "action while idle")
      if (action === "reload") {
        tabs[index].close()
        tabs[index] = await open(index)
      } else {
        act(tabs[index], action, text, pick)?.catch((error) => chat.errors.push(error.message))
      }
      await (pause === "settle" ? assertAgree(chat, tabs) : sleep(pause))
    }
    await assertAgree(chat, tabs)
    trace.push("fresh page")
    tabs.push(await open(seed % 2))
    await assertAgree(chat, tabs)
    count(`${isOfficial ? "official transport" : "chatConnection"} with ${isAgent ? "pydantic-ai" : "a model"}`)
  } finally {
    for (const tab of tabs) tab.close()
  }
}

async function checkTokenExpiryDuringAnswer() {
  const tab = new Tab(new Chat("expiry", "ann"), 1)
  await tab.client.sendMessage("slow")
  assert.equal(tab.state.messages[1].parts[0].content, "01234567")
  assert.ok(tab.tokenCount > 1, "the first token has not expired")
  tab.close()
}

let [nextSeed, endSeed] = seeds.split(":").map(Number)
let failures = 0
async function work() {
  while (nextSeed < endSeed && failures < MAX_FAILURES) {
    const [seed, trace] = [nextSeed++, []]
    await runSequence(seed, trace).catch((error) => {
      failures++
      console.log(`FAILED seed ${seed}:\n${trace.join("\n")}\n${error.message}`)
    })
  }
}
await Promise.all([checkTokenExpiryDuringAnswer(), ...Array.from({ length: CONCURRENCY }, work)])
console.log(counts)
process.exit(failures ? 1 : 0)
