// Runs random sequences of user actions in two tabs. A seed fixes the choices, but not the interleaving.
import assert from "node:assert/strict"
import { createHash } from "node:crypto"
import { setTimeout as sleep } from "node:timers/promises"
import { assertFreshLoadShows, config, eventually, Page, statusOf, stopResponse, storedMessages } from "./page.mjs"

const ACTIONS = ["send", "send", "sendInBothTabs", "edit", "regenerate", "stop", "approve", "reload", "settle"]
const KINDS = ["text", "client_tool", "approved_tool"]
const ENDINGS = ["ends", "ends", "ends", "ends", "slow", "slow", "slow", "hangs", "hangs", "fails", "dies"]
const EXPECTED_ERROR = /scripted|changed in another tab|newest message/
const ACTION_COUNT = 8
const counts = {}
const count = (name) => (counts[name] = (counts[name] ?? 0) + 1)
const questions = (messages) => messages.filter((message) => message.role === "user")
const textOf = (message) => message?.parts[0].text

class Sequence {
  trace = []
  tabs = []
  allPages = []
  /** The texts of the accepted user messages that no user has removed, by ID. */
  expected = new Map()
  draws = 0

  constructor(seed) {
    this.seed = seed
    this.mode = this.pick(["stock", "stock", "synced", "synced", "direct"])
    this.options = {
      id: `sequence-${seed}`,
      version: this.pick([6, 7]),
      model: this.pick(["scripted", "scripted", "scripted", "pydantic-ai"]),
      transport: this.mode === "direct" ? "direct" : "default",
    }
    for (const name of [this.mode, this.options.model]) count(name)
  }

  pick(items) {
    return items[createHash("sha256").update(`${this.seed} ${this.draws++}`).digest().readUInt32BE() % items.length]
  }

  nextText() {
    return `${this.pick(KINDS)} ${this.pick(ENDINGS)} ${this.draws}`
  }

  async run() {
    for (const tab of [0, 1]) await this.reload(tab)
    await this.send(0)
    let tab = 0
    for (let step = 0; step < ACTION_COUNT; step++) {
      await sleep(this.pick([0, 0, 30, 200]))
      tab = this.pick([tab, tab, 1 - tab])
      const drawn = this.pick(ACTIONS)
      const action = this.pick([true, false]) && this.tabs[tab].pendingApproval ? "approve" : drawn
      this.trace.push(`${action} in tab ${tab}`)
      if (this.tabs.some((page) => page.isBusy)) count("actions during a response")
      await this[action](tab)
    }
    await this.settle()
  }

  async reload(tab) {
    this.tabs[tab]?.close()
    const page = (this.tabs[tab] = new Page(this.options))
    this.allPages.push(page)
    page.onSent = ({ messages }, status) => {
      const last = messages.at(-1)
      this.trace.push(`  ${status} in tab ${tab} for ${last.role === "user" ? textOf(last) : "a continuation"}`)
      count(`${status} for ${last.role} messages`)
      // A stock page learns of another tab's change, or recovers from a broken connection, only when it reloads.
      for (const other of this.tabs) other.isStale ||= other !== page && status === 200
      page.isStale ||= status !== 200 || textOf(questions(messages).at(-1))?.includes("dies")
      if (last.role === "user") page.reportStatus(status)
    }
    if (this.mode === "stock") page.resumed = (await page.load()).chat.resumeStream().then(() => delete page.resumed)
    else page.sync()
  }

  /** Return a tab's page. A stock page supports one request at a time, so its user stops the response first. */
  async prepare(tab) {
    const page = this.tabs[tab]
    if (this.mode !== "stock") return page
    await eventually(async () => {
      if (page.isBusy) await this.stop(tab)
      assert.ok(!page.isBusy && !page.resumed)
    })
    return page
  }

  submit(page, request) {
    return new Promise((resolve, reject) => {
      page.reportStatus = resolve
      request().catch(reject)
    })
  }

  async send(tab) {
    const text = this.nextText()
    const page = await this.prepare(tab)
    const message = { id: crypto.randomUUID(), parts: [{ type: "text", text }] }
    assert.equal(await this.submit(page, () => page.chat.sendMessage(message)), 200)
    this.expected.set(message.id, text)
  }

  async sendInBothTabs() {
    await Promise.all([this.send(0), this.send(1)])
  }

  edit(tab) {
    return this.rewind(tab, this.nextText())
  }

  regenerate(tab) {
    return this.rewind(tab)
  }

  async rewind(tab, text) {
    const stored = await storedMessages(this.options.id)
    const page = await this.prepare(tab)
    const { chat, isStale } = page
    const target = this.pick(text ? questions(chat.messages) : chat.messages)
    const messageId = this.pick([true, false]) && !text && target === chat.lastMessage ? undefined : target?.id
    const previous = chat.messages[chat.messages.indexOf(target) - 1]
    if (!target || (target.role === "assistant" && previous?.role !== "user")) return
    // A request may remove only what its page shows, unless a stock page names the message to go back to.
    const basis = this.mode === "stock" && messageId ? stored : chat.messages
    const removed = questions(basis.slice(basis.findIndex(({ id }) => id === target.id) + (text ? 0 : 1)))
    const request = () => (text ? chat.sendMessage({ text, messageId }) : chat.regenerate({ messageId }))
    const status = await this.submit(page, request)
    if (status !== 200) return assert.ok(status === 409 && (isStale || this.mode !== "stock"), `status ${status}`)
    count(text ? "edits" : "regenerations")
    for (const question of removed) this.expected.delete(question.id)
    if (text) this.expected.set(messageId, text)
  }

  async stop(tab) {
    const { chat } = this.tabs[tab]
    if (statusOf(chat.messages) === "streaming") count("stops")
    if (this.mode !== "stock") await chat.stop()
    else if (statusOf(chat.messages)) await stopResponse(chat.id, chat.lastMessage)
  }

  async approve(tab) {
    const approved = this.pick([true, false])
    const page = this.tabs[tab]
    if (!page.pendingApproval || page.isBusy || page.resumed) return
    await page.chat.addToolApprovalResponse({ id: page.pendingApproval, approved })
    count("approvals")
  }

  async settle() {
    const { id } = this.options
    const current = () => this.tabs.filter((page) => this.mode !== "stock" || !page.isStale)
    const stored = await eventually(async () => {
      const messages = await storedMessages(id)
      const hangs = textOf(questions(messages).at(-1)).includes("hangs")
      if (statusOf(messages) === "streaming" && hangs) await stopResponse(id, messages.at(-1))
      assert.notEqual(statusOf(messages), "streaming")
      assert.ok(!this.tabs.some((page) => page.isBusy), "a page is still busy")
      for (const page of current()) page.assertShows(messages)
      await assertFreshLoadShows(this.options, messages)
      return messages
    })
    for (const _ of current()) count(`comparisons of open ${this.mode} pages`)
    assert.deepEqual(questions(stored).map(textOf).sort(), [...this.expected.values()].sort())
    for (const [index, message] of stored.entries()) {
      assert.equal(message.role, index % 2 ? "assistant" : "user")
      if (message.role === "assistant") assertAnswers(message, textOf(stored[index - 1]))
    }
    for (const error of this.allPages.flatMap((page) => page.errors)) assert.match(error, EXPECTED_ERROR)
  }
}

/** Check that no text or tool call of an answer is lost or duplicated. */
function assertAnswers({ parts, metadata }, question) {
  const text = parts.map((part) => part.text ?? "").join("")
  const calls = parts.filter((part) => part.toolCallId)
  assert.ok(`Answer to ${question}`.startsWith(text) && calls.length <= 1, JSON.stringify(parts))
  if (metadata.responseStatus !== "finished") return
  assert.equal(calls.length, question.includes("_tool") ? 1 : 0)
  if (text || calls.length === 0) assert.equal(text, `Answer to ${question}`)
}

let failures = 0
async function work() {
  while (config.seeds.length > 0 && failures < 5) {
    const sequence = new Sequence(config.seeds.shift())
    const timeout = sleep(120_000).then(() => assert.fail("an action did not end"))
    await Promise.race([sequence.run(), timeout]).catch((error) => {
      failures++
      console.log("FAILED", sequence.mode, sequence.options, `\n${sequence.trace.join("\n")}\n${error.stack}`)
    })
    for (const page of sequence.tabs) page.close()
  }
}
await Promise.all(Array.from({ length: 10 }, work))
console.log(counts)
process.exit(failures ? 1 : 0)
