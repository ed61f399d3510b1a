// Runs one of the scenarios that random sequences reach too rarely, or not at all.
import assert from "node:assert/strict"
import { assertFreshLoadShows, config, eventually, Page, statusOf, stopResponse, storedMessages, tokens } from "./page.mjs"

const TRANSPORTS = ["default", "direct", "proxied"]
const VARIANTS = [6, 7].flatMap((version) => TRANSPORTS.map((transport) => ({ version, transport })))
const newChat = (options) => ({ id: crypto.randomUUID(), version: 7, ...options })
const showsText = (page) => eventually(() => assert.match(JSON.stringify(page.chat.lastMessage), /Answer to/))

const scenarios = {
  async provider_recordings() {
    for (const version of [6, 7]) {
      for (const name of config.recordings) {
        const options = newChat({ version, isPassive: true })
        const page = new Page(options)
        await page.chat.sendMessage({ text: `${name} ends 0` })
        const stored = await storedMessages(options.id)
        page.assertShows(stored)
        await assertFreshLoadShows(options, stored)
      }
    }
  },

  async change_between_history_and_resume() {
    for (const options of VARIANTS.map(newChat)) {
      const open = () => new Page({ ...options, isPassive: true }).load()
      const sender = await open()
      const { chat } = sender
      async function check(request) {
        const [early, late] = [await open(), await open()]
        const sent = request()
        await eventually(async () => assert.notDeepEqual(await storedMessages(chat.id), early.chat.messages))
        const halfway = await open()
        await Promise.all([sent, early.chat.resumeStream()])
        for (const page of [halfway, late]) await page.chat.resumeStream()
        for (const page of [sender, early, halfway, late]) page.assertShows(await storedMessages(chat.id))
        return [early, halfway, late].flatMap((page) => page.executedCalls)
      }
      await chat.sendMessage({ text: "client_tool slow 0" })
      await chat.addToolOutput({ toolCallId: sender.executedCalls[0], output: 1 })
      assert.deepEqual(await check(chat.sendMessage), [])
      await chat.sendMessage({ text: "approved_tool slow 0" })
      await chat.addToolApprovalResponse({ id: sender.pendingApproval, approved: true })
      assert.deepEqual(await check(chat.sendMessage), [])
      await check(chat.regenerate)
    }
  },

  async stop_does_not_restart_continuation() {
    for (const options of VARIANTS.map(newChat)) {
      const page = new Page(options)
      const sent = page.chat.sendMessage({ text: "client_tool hangs 0" })
      await eventually(() => assert.ok(page.chat.lastMessage.parts.some((part) => part.toolCallId)))
      await stopResponse(options.id, page.chat.lastMessage)
      await sent
      await (await new Page(options).load()).chat.resumeStream()
      assert.equal(statusOf(await storedMessages(options.id)), "stopped")
    }
  },

  async synced_page_edits_only_what_it_shows() {
    const options = newChat()
    const { chat } = new Page(options).sync()
    for (const text of ["text ends 0", "text ends 1"]) await new Page(options).chat.sendMessage({ text })
    const showsBothTurns = () => assert.deepEqual([chat.messages.length, statusOf(chat.messages)], [4, "finished"])
    const edit = () => chat.sendMessage({ text: "text ends 2", messageId: chat.messages[0].id })
    await eventually(showsBothTurns)
    chat.messages = chat.messages.slice(0, 2) // The state before the second turn has reached the page.
    await edit()
    assert.match(chat.error.message, /changed in another tab/)
    await eventually(showsBothTurns)
    await edit()
    assert.equal((await storedMessages(options.id)).length, 2)
  },

  async stop_before_headers() {
    const { chat } = new Page(newChat()).sync()
    chat.sendMessage({ parts: [{ type: "text", text: "text hangs 0" }] })
    await chat.stop()
    await eventually(() => assert.equal(statusOf(chat.messages), "stopped"))
  },

  async token_expires_during_direct_read() {
    tokens.ttlS = 1 // The server allows 10 more seconds for clock skew.
    const page = new Page(newChat({ transport: "direct" }))
    await page.chat.sendMessage({ text: "text lasts 0" })
    page.assertShows(await storedMessages(page.chat.id))
    assert.equal(statusOf(page.chat.messages), "finished")
    assert.ok(tokens.count > 1)
  },

  async killed_backend() {
    const options = newChat()
    const survivor = config.backends.pop()
    const pages = [new Page(options).sync(), new Page(options).sync()]
    pages[0].chat.sendMessage({ text: "text hangs 0" })
    for (const page of pages) await showsText(page)
    process.kill(config.firstBackendPid, "SIGKILL")
    config.backends = [survivor]
    for (const page of pages) await eventually(() => assert.equal(statusOf(page.chat.messages), "failed"))
    await pages[1].chat.sendMessage({ text: "text ends 1" })
    const stored = await storedMessages(options.id)
    assert.deepEqual([stored.length, statusOf(stored)], [4, "finished"])
    for (const page of pages) await eventually(() => page.assertShows(stored))
  },
}
await scenarios[config.scenario]()
process.exit(0)
