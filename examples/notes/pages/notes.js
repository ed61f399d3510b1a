// A CodeMirror editor for a Yjs document, with the cursors of all participants.

import { defaultKeymap } from "@codemirror/commands"
import { EditorView, keymap } from "@codemirror/view"
import { connect } from "durable-streams-cluster"
import { connectYjs } from "durable-streams-cluster/yjs"
import { yCollab, yUndoManagerKeymap } from "y-codemirror.next"
import { Awareness } from "y-protocols/awareness"
import * as Y from "yjs"

const doc = new Y.Doc()
const awareness = new Awareness(doc)
const input = document.querySelector("input")
sessionStorage.name ??= `Guest ${Math.ceil(Math.random() * 99)}`
input.value = sessionStorage.name
input.oninput = () => {
  sessionStorage.name = input.value
  awareness.setLocalStateField("user", user(input.value))
}
awareness.setLocalState({ user: user(input.value) })

// A cursor label is redrawn only when its color changes, so derive the color from the name.
function user(name) {
  const hue = [...name].reduce((sum, letter) => (137 * (sum + letter.codePointAt())) % 360, 0)
  return { name, color: `hsl(${hue} 60% 40%)`, colorLight: `hsl(${hue} 60% 40% / 0.2)` }
}

awareness.on("change", () => {
  const others = [...awareness.getStates()].filter(([id, state]) => id !== doc.clientID && state.user)
  const names = others.map(([, { user }]) => {
    const style = `background: ${user.color}`
    return Object.assign(document.createElement("b"), { textContent: user.name, style })
  })
  document.querySelector("#others").replaceChildren(...names)
})

const { url, service, name } = await (await fetch("/api/config")).json()
connectYjs({ connection: connect({ url }), service, name, doc, awareness, onStateChange })

function onStateChange(state, error) {
  document.body.className = state
  document.querySelector("output").textContent = error?.message ?? state
}

const notes = doc.getText("notes")
const keys = keymap.of([...yUndoManagerKeymap, ...defaultKeymap])
new EditorView({
  doc: notes.toString(),
  extensions: [keys, EditorView.lineWrapping, yCollab(notes, awareness)],
  parent: document.querySelector("main"),
})
