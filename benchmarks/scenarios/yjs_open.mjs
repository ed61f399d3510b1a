// How long the official provider takes until it has a document, in milliseconds: node yjs_open.mjs URL DOC
import { YjsProvider } from "@durable-streams/y-durable-streams"
import * as Y from "yjs"

const [baseUrl, docId] = process.argv.slice(2)
const doc = new Y.Doc()
const begun = performance.now()
const provider = new YjsProvider({ doc, baseUrl, docId })
provider.on("synced", (synced) => {
  if (!synced) return
  console.log(JSON.stringify({ ms: performance.now() - begun, size: [...doc.share.keys()].reduce((sum, name) => sum + doc.getText(name).length, 0) }))
  process.exit(0)
})
