// Runs one of the scenarios that random sequences reach too rarely, or not at all.
import assert from "node:assert/strict";
import {
  assertFreshLoadShows,
  config,
  eventually,
  newChatId,
  Page,
  statusOf,
  stopResponse,
  storedMessages,
  textOf,
  tokens,
  updateMessages,
  withText,
} from "./page.mjs";

const VARIANTS = [6, 7].flatMap((version) => config.transports.map((transport) => ({ version, transport })));
const newChat = ({ version = 7, ...options } = {}) => ({ id: newChatId(version), version, ...options });
const showsText = (page) => eventually(() => assert.match(JSON.stringify(page.chat.lastMessage), /Answer to/));

/** Hold back the chunks of a page's next response, starting at the first one of this type. */
function holdResponse({ transport }, type) {
  const hold = { isReached: false };
  const released = new Promise((resolve) => (hold.release = resolve));
  async function transform(chunk, output) {
    hold.isReached ||= chunk.type === type;
    if (hold.isReached) await released;
    output.enqueue(chunk);
  }
  transport.sendMessages = async (options) => {
    delete transport.sendMessages;
    return (await transport.sendMessages(options)).pipeThrough(new TransformStream({ transform }));
  };
  return hold;
}

const scenarios = {
  async provider_recordings() {
    for (const version of [6, 7]) {
      for (const name of config.recordings) {
        const options = newChat({ version, isPassive: true });
        const page = new Page(options);
        await page.chat.sendMessage({ text: `${name} ends 0` });
        const stored = await storedMessages(options.id);
        page.assertShows(stored);
        await assertFreshLoadShows(options, stored);
      }
    }
  },

  async change_between_history_and_resume() {
    for (const options of VARIANTS.map(newChat)) {
      const open = () => new Page({ ...options, isPassive: true }).load();
      const sender = await open();
      const { chat } = sender;
      async function check(request, replaced = []) {
        const [early, late] = [await open(), await open()];
        const sent = request();
        await eventually(async () => assert.notDeepEqual(await storedMessages(chat.id), early.chat.messages));
        const halfway = await open();
        await Promise.all([sent, early.chat.resumeStream()]);
        for (const page of [halfway, late]) await page.chat.resumeStream();
        const stored = await storedMessages(chat.id);
        for (const page of [sender, halfway]) page.assertShows(stored);
        // A stream cannot remove a message from a page.
        for (const page of [early, late]) page.assertShows(stored.toSpliced(-1, 0, ...replaced));
        return [early, halfway, late].flatMap((page) => page.executedCalls);
      }
      await chat.sendMessage({ text: "client_tool slow 0" });
      await chat.addToolOutput({ toolCallId: sender.executedCalls[0], output: 1 });
      assert.deepEqual(await check(chat.sendMessage), []);
      await chat.sendMessage({ text: "approved_tool slow 0" });
      await chat.addToolApprovalResponse({ id: sender.pendingApproval, approved: true });
      assert.deepEqual(await check(chat.sendMessage), []);
      await check(chat.regenerate, (await storedMessages(chat.id)).slice(-1));
    }
  },

  async approval_keeps_question_that_page_has_missed() {
    for (const options of VARIANTS.map(newChat)) {
      const page = await new Page({ ...options, isPassive: true }).load();
      await new Page(options).chat.sendMessage({ text: "approved_tool ends 0" });
      await page.chat.resumeStream();
      await page.chat.addToolApprovalResponse({ id: page.pendingApproval, approved: true });
      await page.chat.sendMessage();
      const texts = (await storedMessages(options.id)).map(textOf);
      assert.deepEqual(texts, ["approved_tool ends 0", "Answer to approved_tool ends 0"]);
    }
  },

  async approval_keeps_edit_that_page_has_missed() {
    for (const options of VARIANTS.map(newChat)) {
      const { chat } = new Page(options);
      await chat.sendMessage({ text: "text ends 0" });
      const page = await new Page({ ...options, isPassive: true }).load();
      await chat.sendMessage({ text: "approved_tool ends 1", messageId: chat.messages[0].id });
      await page.chat.resumeStream();
      await page.chat.addToolApprovalResponse({ id: page.pendingApproval, approved: true });
      await page.chat.sendMessage();
      const texts = (await storedMessages(options.id)).map(textOf);
      assert.deepEqual(texts, ["approved_tool ends 1", "Answer to approved_tool ends 1"]);
    }
  },

  async tool_result_survives_late_chunks_of_replaced_answer() {
    for (const version of [6, 7]) {
      const page = new Page(newChat({ version })).sync();
      const { chat } = page;
      await eventually(() => assert.ok(page.loadCount > 0));
      const earlier = holdResponse(chat, "text-start");
      const replaced = chat.sendMessage({ text: "text ends 0" });
      await eventually(() => assert.ok(earlier.isReached));
      const latest = holdResponse(chat, "tool-input-available");
      chat.sendMessage({ text: "client_tool ends 1", messageId: chat.messages[0].id });
      await eventually(() => assert.ok(latest.isReached));
      earlier.release();
      await replaced;
      latest.release();
      await eventually(() => assert.equal(textOf(chat.lastMessage), "Answer to client_tool ends 1"));
      page.close();
    }
  },

  async tool_result_survives_late_resume() {
    for (const version of [6, 7]) {
      const options = newChat({ version });
      const sender = new Page(options);
      sender.chat.sendMessage({ text: "text hangs 0" });
      await showsText(sender);
      const page = new Page(options);
      const { chat } = page;
      let deliver;
      chat.transport.reconnectToStream = async (request) => {
        delete chat.transport.reconnectToStream;
        const stream = await chat.transport.reconnectToStream(request);
        await new Promise((resolve) => (deliver = resolve));
        return stream;
      };
      page.sync();
      await eventually(() => assert.ok(deliver));
      const latest = holdResponse(chat, "tool-input-available");
      chat.sendMessage({ text: "client_tool ends 1" });
      await eventually(() => assert.ok(latest.isReached));
      deliver();
      await eventually(() => assert.equal(chat.status, "ready"));
      latest.release();
      await eventually(() => assert.equal(textOf(chat.lastMessage), "Answer to client_tool ends 1"));
      page.close();
    }
  },

  async ended_sync_leaves_response_running() {
    for (const options of VARIANTS.map(newChat)) {
      const page = new Page(options).sync();
      const sent = page.chat.sendMessage({ text: "text hangs 0" });
      page.endSync();
      await sent;
      const reader = new Page(options).sync();
      await showsText(reader);
      await eventually(() => assert.equal(reader.chat.status, "streaming"));
      reader.endSync();
      await eventually(() => assert.ok(!reader.isReceiving));
      const stored = await storedMessages(options.id);
      assert.equal(statusOf(stored), "streaming");
      await stopResponse(options.id, stored.at(-1));
    }
  },

  async stop_does_not_restart_continuation() {
    for (const options of VARIANTS.map(newChat)) {
      const page = new Page(options);
      const sent = page.chat.sendMessage({ text: "client_tool hangs 0" });
      await eventually(() => assert.ok(page.chat.lastMessage.parts.some((part) => part.toolCallId)));
      await stopResponse(options.id, page.chat.lastMessage);
      await sent;
      await (await new Page(options).load()).chat.resumeStream();
      assert.equal(statusOf(await storedMessages(options.id)), "stopped");
    }
  },

  async synced_page_removes_only_what_it_has_shown() {
    const options = newChat();
    const page = new Page(options).sync();
    const { chat } = page;
    await chat.sendMessage({ text: "text ends 0" });
    let reconnect;
    page.connected = new Promise((resolve) => (reconnect = resolve));
    await (await new Page(options).load()).chat.sendMessage({ text: "text ends 1" });
    const edit = () => chat.sendMessage({ text: "text ends 2", messageId: chat.messages[0].id });
    await edit();
    assert.match(chat.error.message, /changed in another tab/);
    await chat.sendMessage({ text: "text ends 3" });
    assert.match(chat.error.message, /changed in another tab/);
    reconnect();
    await eventually(() => assert.equal(chat.messages.length, 5));
    await chat.regenerate();
    assert.equal((await storedMessages(options.id)).length, 6);
    await edit();
    assert.equal((await storedMessages(options.id)).length, 2);
  },

  async synced_page_keeps_local_change() {
    const page = new Page(newChat()).sync();
    const { chat } = page;
    for (const text of ["text ends 0", "text ends 1"]) await chat.sendMessage({ text });
    chat.messages = chat.messages.slice(0, 2);
    const loadCount = page.loadCount;
    await eventually(() => assert.ok(page.loadCount > loadCount));
    await chat.sendMessage({ text: "text ends 2" });
    const texts = (await storedMessages(chat.id)).map(textOf);
    assert.deepEqual(texts, ["text ends 0", "Answer to text ends 0", "text ends 2", "Answer to text ends 2"]);
  },

  async pages_follow_backend_updates() {
    for (const options of VARIANTS.map(newChat)) {
      const synced = new Page(options).sync();
      await updateMessages(options.id, [withText({ id: "greeting", role: "assistant" }, "Hello")]);
      await eventually(() => assert.equal(textOf(synced.chat.lastMessage), "Hello"));
      const stock = await new Page(options).load();
      await stock.chat.resumeStream();
      await stock.chat.sendMessage({ text: "text ends 0" });
      const [greeting, question] = await storedMessages(options.id);
      await updateMessages(options.id, [greeting, withText(question, "[removed]")]);
      await stock.chat.sendMessage({ text: "text ends 1" });
      assert.match(stock.chat.error.message, /removed or replaced/);
      await eventually(() => assert.deepEqual(synced.chat.messages.map(textOf), ["Hello", "[removed]"]));
      await synced.chat.sendMessage({ text: "text ends 2" });
      assert.equal((await storedMessages(options.id)).length, 4);
      synced.close();
    }
  },

  async synced_page_reports_missed_failure_once() {
    for (const options of VARIANTS.map(newChat)) {
      const disconnected = new Page(options).sync();
      await eventually(() => assert.ok(disconnected.loadCount > 0));
      let reconnect;
      disconnected.connected = new Promise((resolve) => (reconnect = resolve));
      const sender = new Page(options).sync();
      await sender.chat.sendMessage({ text: "text fails 0" });
      const { message } = sender.chat.error;
      reconnect();
      const pages = [sender, disconnected, new Page(options).sync()];
      for (const page of pages) await eventually(() => assert.equal(page.chat.error?.message, message));
      await sender.chat.sendMessage({ text: "text ends 1" });
      const stored = await storedMessages(options.id);
      for (const page of pages) {
        await eventually(() => page.assertShows(stored));
        assert.deepEqual(page.errors, [message]);
        page.close();
      }
    }
  },

  async stop_before_headers() {
    const { chat } = new Page(newChat()).sync();
    chat.sendMessage({ parts: [{ type: "text", text: "text hangs 0" }] });
    await chat.stop();
    await eventually(() => assert.equal(statusOf(chat.messages), "stopped"));
  },

  async stop_keeps_result_for_next_request() {
    const page = new Page(newChat()).sync();
    const { chat } = page;
    const storedCall = async () => (await storedMessages(chat.id))[1].parts.find((part) => part.toolCallId);
    let stopped;
    chat.onToolCall = async ({ toolCall: { toolCallId } }) => {
      await eventually(async () => assert.equal(statusOf(await storedMessages(chat.id)), "finished"));
      chat.addToolOutput({ toolCallId, output: -7 });
      stopped = chat.stop();
    };
    await chat.sendMessage({ text: "client_tool ends 0" });
    await stopped;
    await eventually(() => assert.equal(statusOf(chat.messages), "finished"));
    assert.equal(chat.lastMessage.parts.find((part) => part.toolCallId).output, -7);
    assert.equal((await storedCall()).state, "input-available");
    await chat.sendMessage({ text: "text ends 1" });
    assert.equal((await storedCall()).output, -7);
  },

  async later_turn_between_history_and_resume() {
    for (const clearsChat of [false, true]) {
      for (const options of VARIANTS.map(newChat)) {
        const sender = new Page(options);
        await sender.chat.sendMessage({ text: "approved_tool ends 0" });
        const page = new Page(options);
        const { chat } = page;
        const { resumeStream } = chat;
        let sent;
        chat.resumeStream = async () => {
          if (sent) return resumeStream();
          sent = sender.chat.sendMessage({ text: "text hangs 1" });
          await showsText(sender);
          const resumed = resumeStream();
          if (clearsChat) {
            chat.messages = [];
            await chat.sendMessage({ text: "text ends 2" });
          }
          return resumed;
        };
        page.sync();
        const label = JSON.stringify({ ...options, clearsChat });
        await eventually(() => assert.ok(chat.messages.map(textOf).includes("text hangs 1"), label));
        await stopResponse(options.id, sender.chat.lastMessage);
        page.close();
      }
    }
  },

  async retry_after_refused_approval() {
    const page = new Page(newChat()).sync();
    const { chat } = page;
    await chat.sendMessage({ text: "approved_tool ends 0" });
    let reconnect;
    page.connected = new Promise((resolve) => (reconnect = resolve));
    await (await new Page(newChat({ id: chat.id })).load()).chat.sendMessage({ text: "text ends 1" });
    await chat.addToolApprovalResponse({ id: page.pendingApproval, approved: true });
    await eventually(() => assert.equal(chat.status, "error"));
    await chat.sendMessage({ text: "text ends 2" });
    reconnect();
    await eventually(() => assert.equal(chat.messages.length, 5));
    await chat.sendMessage();
    assert.equal(textOf((await storedMessages(chat.id)).at(-1)), "Answer to text ends 2");
  },

  async retry_while_own_answer_is_silent() {
    const other = new Page(newChat());
    await other.chat.sendMessage({ text: "approved_tool ends 0" });
    const page = new Page(newChat({ id: other.chat.id })).sync();
    const { chat } = page;
    await eventually(() => assert.ok(page.pendingApproval && !page.isReceiving));
    let reconnect;
    page.connected = new Promise((resolve) => (reconnect = resolve));
    await other.chat.addToolApprovalResponse({ id: other.pendingApproval, approved: true });
    await eventually(() => assert.ok(textOf(other.chat.lastMessage) && !other.isBusy));
    chat.sendMessage({ text: "text hangs 1" });
    await showsText(page);
    reconnect();
    chat.messages = []; // This would remove the continuation, which the page has not shown.
    await chat.sendMessage({ text: "text ends 2" });
    assert.equal(chat.status, "error");
    await eventually(() => assert.equal(chat.messages.length, 5));
    await chat.regenerate();
    assert.equal(textOf((await storedMessages(chat.id)).at(-1)), "Answer to text ends 2");
  },

  async earlier_response_keeps_unsent_question() {
    for (const version of [6, 7]) {
      for (const isResumed of [true, false]) {
        const options = newChat({ version });
        const page = new Page(options).sync();
        const { chat } = page;
        const sender = isResumed ? new Page(options) : page;
        sender.chat.sendMessage({ text: "text hangs 0" });
        await showsText(page);
        await eventually(() => assert.equal(chat.status, "streaming"));
        const answer = chat.lastMessage;
        page.nextLoss = "request";
        await chat.sendMessage({ text: "text ends 1" });
        assert.equal(chat.status, "error");
        await stopResponse(chat.id, answer);
        await eventually(() => assert.equal(chat.messages[1].metadata.responseStatus, "stopped"));
        const [question, ...rest] = await storedMessages(chat.id);
        await updateMessages(chat.id, [withText(question, "edited"), ...rest]);
        await eventually(() => assert.equal(textOf(chat.messages[0]), "edited"));
        assert.equal(textOf(chat.lastMessage), "text ends 1");
        assert.equal(chat.error?.message, "scripted loss");
        await chat.regenerate();
        assert.equal(textOf((await storedMessages(chat.id)).at(-1)), "Answer to text ends 1");
        page.close();
      }
    }
  },

  async removal_drops_question_whose_response_was_lost() {
    for (const version of [6, 7]) {
      for (const remover of ["other tab", "backend"]) {
        const options = newChat({ version });
        const page = new Page(options).sync();
        const { chat } = page;
        await eventually(() => assert.ok(page.loadCount > 0));
        await chat.sendMessage({ text: "text ends 0" });
        const firstTurn = await storedMessages(chat.id);

        // The page never loads a history that has the question.
        page.isOffline = true;
        page.nextLoss = "response";
        await chat.sendMessage({ text: "text ends 1" });
        assert.equal(chat.status, "error");
        if (remover === "backend") {
          await updateMessages(chat.id, firstTurn);
        } else {
          const other = new Page(options);
          other.chat.messages = firstTurn;
          await other.chat.sendMessage({ text: "text ends 2" });
        }
        const stored = await storedMessages(chat.id);
        page.isOffline = false;
        await eventually(() => page.assertShows(stored));
        await chat.sendMessage({ text: "text ends 3" });
        assert.equal(textOf((await storedMessages(chat.id)).at(-1)), "Answer to text ends 3");
        page.close();
      }
    }
  },

  async token_expires_during_direct_read() {
    tokens.ttlS = 1; // The server allows 10 more seconds for clock skew.
    const page = new Page(newChat({ transport: "direct" }));
    await page.chat.sendMessage({ text: "text lasts 0" });
    page.assertShows(await storedMessages(page.chat.id));
    assert.equal(statusOf(page.chat.messages), "finished");
    assert.ok(tokens.count > 1);
  },

  async killed_backend() {
    const options = newChat();
    const survivor = config.backends.pop();
    const pages = [new Page(options).sync(), new Page(options).sync()];
    pages[0].chat.sendMessage({ text: "text hangs 0" });
    for (const page of pages) await showsText(page);
    process.kill(config.firstBackendPid, "SIGKILL");
    config.backends = [survivor];
    for (const page of pages) await eventually(() => assert.equal(statusOf(page.chat.messages), "failed"));
    await pages[1].chat.sendMessage({ text: "text ends 1" });
    const stored = await storedMessages(options.id);
    assert.deepEqual([stored.length, statusOf(stored)], [4, "finished"]);
    for (const page of pages) await eventually(() => page.assertShows(stored));
  },
};
await scenarios[config.scenario]();
process.exit(0);
