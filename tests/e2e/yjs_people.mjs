// People who edit one document with the official provider: they leave, come back and write on, and all see the same.
// In Node: node yjs_people.mjs 'JSON of what is told below'. On a page: the same, in its URL.
import { YjsProvider } from "@durable-streams/y-durable-streams"
import { Awareness } from "y-protocols/awareness"
import * as Y from "yjs"

const onPage = typeof document !== "undefined"
const { urls, doc: docId, people, agents, seconds, seed } = JSON.parse(onPage ? decodeURIComponent(location.hash.slice(1)) : process.argv[2])
let state = seed
const random = () => ((state = (state * 1103515245 + 12345) % 2147483648) / 2147483648)
const wait = (ms) => new Promise((resolve) => setTimeout(resolve, ms))
const written = []
const errors = []
console.error = (...words) => errors.push(words.map(String).join(" "))

class Person {
  constructor(number) {
    this.number = number
    this.doc = new Y.Doc()
    this.count = 0
    this.begin()
  }

  begin() {
    this.awareness = new Awareness(this.doc)
    const baseUrl = urls[this.number % urls.length].replace("*", `p${this.number}`)
    this.provider = new YjsProvider({ doc: this.doc, baseUrl, docId, awareness: this.awareness })
    this.provider.on("error", (error) => errors.push(`${this.number}: ${error.message}`))
  }

  async synced() {
    while (!this.provider.synced) await wait(5)
  }

  async live(until) {
    while (Date.now() < until) {
      await this.synced()
      const word = `${this.number}.${this.count++}`
      const text = this.doc.getText("text")
      if (random() < 0.2 && text.length > 10) this.doc.getMap("last").set(String(this.number), word)
      if (random() < 0.2 && text.length > 10) text.delete(Math.floor(random() * (text.length - 3)), 3)
      text.insert(Math.floor(random() * (text.length + 1)), "x")
      this.doc.getArray("words").push([word])
      this.awareness.setLocalStateField("at", word)
      written.push(word)
      await wait(random() * 40)
      if (random() < 0.02) await this.away()
    }
    await this.synced()
  }

  // What is written while nobody is connected, the provider never sends: so it has to be stored before.
  async away() {
    await this.provider.flush()
    await this.synced()
    if (random() < 0.5) {
      await this.provider.disconnect()
      await wait(random() * 200)
      await this.provider.connect()
    } else {
      this.provider.destroy()
      if (random() < 0.5) this.doc = new Y.Doc()
      await wait(random() * 200)
      this.begin()
    }
  }

  seen() {
    const last = Object.entries(this.doc.getMap("last").toJSON()).sort()
    return JSON.stringify([this.doc.getText("text").toString(), this.doc.getArray("words").toArray(), last])
  }
}

const everybody = Array.from({ length: people }, (_, number) => new Person(number))
await Promise.all(everybody.map((person) => person.live(Date.now() + 1000 * seconds)))
const late = new Person(everybody.length)
await late.synced()
everybody.push(late)
const views = () => new Set(everybody.map((person) => person.seen()))
while (late.doc.getMap("over").size < agents) await wait(10)
for (let tries = 0; tries < 300 && views().size > 1; tries++) await wait(100)
const result = { views: [...views()], written, errors }
if (onPage) await fetch("/report", { method: "POST", body: JSON.stringify(result) })
else console.log(JSON.stringify(result))
onPage || process.exit(0)
