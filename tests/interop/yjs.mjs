// Documents as browsers write them. yjs.mjs write FILE SEED COUNT: makes them; yjs.mjs merged FILE: whoever reads what
// they were merged to sees the same, also once somebody comes back who was away; yjs.mjs read FILE: which can be read.
import fs from "node:fs"
import * as Y from "yjs"

const [what, file, seed, count] = process.argv.slice(2)
let state = Number(seed)
const random = (below) => Math.floor(((state = (state * 1103515245 + 12345) % 2147483648) / 2147483648) * below)
const pick = (...some) => some[random(some.length)]
const bytes = (text) => Buffer.from(text, "base64")
const coded = (update) => Buffer.from(update).toString("base64")

const value = () => pick(random(1000), -1.5, null, true, "é😀", undefined, [1, { a: [] }], { b: new Uint8Array([1, 2]) }, 2n ** 40n)

function change(doc) {
  const [text, map, list, xml] = [doc.getText("text"), doc.getMap("map"), doc.getArray("list"), doc.getXmlFragment("xml")]
  const at = random(text.length + 1)
  const size = Math.min(1 + random(5), text.length - at)
  switch (random(12)) {
    case 0: case 1: case 2: text.insert(at, pick("abc", "d", "é日", "😀", "x😀y")); break
    case 3: case 4: if (size > 0) text.delete(at, size); break // Perhaps half an emoji: so do editors that compare texts.
    case 5: if (size > 0) text.format(at, size, { bold: pick(true, null), link: pick({ to: "x" }, null) }); break
    case 6: text.insertEmbed(at, { image: "x" }); break
    case 7: map.set(`key${random(3)}`, value()); break
    case 8: map.set(`type${random(3)}`, pick(() => new Y.Text("in"), () => new Y.Map([["a", value()]]), () => new Y.Doc({ guid: "sub" }))()); break
    case 9: map.delete(`${pick("key", "type")}${random(3)}`); break
    case 10: if (list.length && random(2)) list.delete(random(list.length), 1); else list.insert(random(list.length + 1), [pick(1, "x", null, { in: value() }), new Y.Array()]); break
    case 11: {
      if (xml.length && !random(3)) { xml.delete(random(xml.length), 1); break }
      const element = pick(() => new Y.XmlElement("p"), () => new Y.XmlHook("hook"), () => new Y.XmlText("w"))()
      xml.insert(random(xml.length + 1), [element])
      if (element instanceof Y.XmlElement) { element.setAttribute("class", "a"); element.insert(0, [new Y.XmlText("in")]) }
    }
  }
}

function written(number) {
  const updates = []
  const people = [1, 2, 3].map((client) => {
    const doc = new Y.Doc()
    doc.clientID = number * 10 + client
    doc.on("update", (update, origin) => origin === "heard" || updates.push(update))
    return { doc, heard: 0 }
  })
  for (let step = 0; step < 150; step++) {
    const person = people[random(3)]
    if (random(3)) person.doc.transact(() => change(person.doc))
    else while (person.heard < updates.length) Y.applyUpdate(person.doc, updates[person.heard++], "heard")
  }
  const away = new Y.Doc()
  away.clientID = number * 10 + 9
  for (const each of updates.slice(0, updates.length / 2)) Y.applyUpdate(away, each)
  const before = Y.encodeStateVector(away)
  for (let step = 0; step < 10; step++) away.transact(() => change(away))
  if (random(2)) for (let moved = 0; moved < 5; moved++) {
    const [late] = updates.splice(random(updates.length), 1)
    updates.splice(random(updates.length), 0, late)
  }
  return { updates: updates.map(coded), back: coded(Y.encodeStateAsUpdate(away, before)) }
}

function seen(...updates) {
  const doc = new Y.Doc()
  doc.getText("text") // As an editor does before it hears anything: from then on, Yjs tidies up.
  for (const each of updates) Y.applyUpdate(doc, bytes(each))
  const shown = [doc.getText("text").toDelta(), doc.getMap("map").toJSON(), doc.getArray("list").toJSON(), doc.getXmlFragment("xml").toString()]
  const plain = (key, value) =>
    typeof value === "bigint" ? `${value}n` : value instanceof Y.Doc ? value.guid : value === undefined ? "undefined"
      : value && Object.getPrototypeOf(value) === Object.prototype ? Object.fromEntries(Object.entries(value).sort()) : value
  return JSON.stringify(shown, plain)
}

const found = what === "write" ? null : JSON.parse(fs.readFileSync(file))
if (what === "write") fs.writeFileSync(file, JSON.stringify(Array.from({ length: Number(count) }, (_, number) => written(number))))
if (what === "merged")
  for (const [number, { updates, back, merged }] of found.entries()) {
    // As Yjs merges them: what is tidied up behind each of the updates depends on their order.
    const whole = coded(Y.mergeUpdates(updates.map(bytes)))
    for (const more of [[], [back]]) {
      const [wanted, got] = [seen(whole, ...more), seen(...merged, ...more)]
      if (wanted !== got) throw new Error(`document ${number} is\n${got}\nand was\n${wanted}`)
    }
  }
if (what === "read")
  for (const each of found) {
    try {
      Y.applyUpdate(new Y.Doc(), bytes(each))
    } catch (error) {
      console.log(`${Buffer.from(bytes(each)).toString("hex")}: ${error.message}`)
    }
  }
console.log("ok")
