// The Yjs editors of yjs.mjs, with the workaround that docs/guides/failover.md recommends.
import { YjsProvider } from "@durable-streams/y-durable-streams"
import * as Y from "yjs"
import { run } from "./runner.mjs"

async function connect(url, doc) {
  const [baseUrl, docId] = url.split("/docs/")
  const provider = new YjsProvider({ doc, baseUrl, docId, connect: false })
  let wasDisconnected = false
  provider.on("status", (status) => {
    if (status === "disconnected") {
      wasDisconnected = true
      setTimeout(() => provider.connect(), 1000)
    } else if (status === "connected" && wasDisconnected) {
      doc.emit("update", [Y.encodeStateAsUpdate(doc), "resend", doc])
    }
  })
  await provider.connect()
  return provider
}

await run({
  async write(url, messages) {
    const doc = new Y.Doc()
    const provider = await connect(url, doc)
    for await (const number of messages) doc.getArray("numbers").push([number])
    await provider.flush()
  },

  async read(url, onMessage) {
    const doc = new Y.Doc()
    doc.getArray("numbers").observe((event) => {
      for (const number of event.delta.flatMap((change) => change.insert ?? [])) onMessage(number)
    })
    await connect(url, doc)
  },
})
