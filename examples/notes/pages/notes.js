// A CodeMirror editor for a Yjs document, with the cursors of all participants.

import { defaultKeymap } from "@codemirror/commands"
import { Compartment, EditorState } from "@codemirror/state"
import { EditorView, keymap } from "@codemirror/view"
import { connect } from "durable-streams-cluster"
import { connectYjs } from "durable-streams-cluster/yjs"
import { fetchBehindProxy, loadJson, reportConnection } from "examples-shared"
import { yCollab, yUndoManagerKeymap } from "y-codemirror.next"
import { Awareness } from "y-protocols/awareness"
import * as Y from "yjs"

const doc = new Y.Doc()
const notes = doc.getText("notes")
const awareness = new Awareness(doc)
const input = document.querySelector("input")
sessionStorage.name ??= `Guest ${Math.ceil(Math.random() * 99)}`
input.value = sessionStorage.name
input.oninput = () => {
  sessionStorage.name = input.value.trim() || sessionStorage.name
  awareness.setLocalStateField("user", user(sessionStorage.name))
}
input.onblur = () => (input.value = sessionStorage.name)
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

// When Chrome replaces a selection, it can turn the label of a remote cursor into text. CodeMirror repairs that only if
// it takes less than 50 ms, so the editor replaces the selection itself.
const typeOverSelection = EditorView.domEventHandlers({
  beforeinput(event, view) {
    if (event.inputType !== "insertText" || view.state.selection.main.empty || view.state.readOnly) return false
    view.dispatch(view.state.replaceSelection(event.data), { userEvent: "input.type", scrollIntoView: true })
    return true
  },
})

// The agent cannot tell from the text whether a question is still being typed. Therefore, a line break that the user
// enters after a line that starts with "@" marks that line as submitted.
const submitOnEnter = EditorView.updateListener.of(({ transactions, changes, state }) => {
  if (!transactions.some((transaction) => transaction.isUserEvent("input"))) return
  changes.iterChangedRanges((_oldFrom, _oldTo, from, to) => {
    for (let line = state.doc.lineAt(from); line.to < to; line = state.doc.line(line.number + 1)) {
      if (line.text.startsWith("@")) submit(line, state.sliceDoc(line.to))
    }
  })
})

/** Mark a question. Unless it has a complete answer, also remove the mark that keeps the agent from repeating it. */
function submit(line, following) {
  const { answer } = readMark(line.from)
  const isAnswered = answer && following.split("\n@")[0].includes(answer)
  notes.format(line.from, 1, { submitted: line.text.trimEnd(), ...(isAnswered ? {} : { question: null }) })
}

function readMark(index) {
  let end = 0
  for (const { insert, attributes } of notes.toDelta()) {
    end += insert.length
    if (index < end) return attributes ?? {}
  }
}

const access = new Compartment()
let editor

function createEditor() {
  const keys = keymap.of([...yUndoManagerKeymap, ...defaultKeymap])
  return new EditorView({
    doc: notes.toString(),
    extensions: [
      keys,
      typeOverSelection,
      submitOnEnter,
      access.of([]),
      EditorView.lineWrapping,
      yCollab(notes, awareness),
    ],
    parent: document.querySelector("main"),
  })
}

const { url, service, name } = await loadJson("/api/config")
const connection = connect({ url, fetch: fetchBehindProxy })
const status = document.querySelector("output")
const session = connectYjs({ connection, service, name, doc, awareness, onStateChange })
// An edit during an outage does not change the session's state.
doc.on("update", () => queueMicrotask(showProgress))

function onStateChange(state, error) {
  document.body.className = state
  reportConnection("notes", state)
  // Before the document is loaded, an editor would show it as empty.
  if (state === "synced" || state === "saving") editor ??= createEditor()
  if (state === "failed") {
    // Nothing can be saved any more. The text stays, so that the user can copy it.
    editor?.dispatch({ effects: access.reconfigure(EditorState.readOnly.of(true)) })
    status.textContent = error.message
  } else {
    showProgress()
  }
}

function showProgress() {
  if (!editor || editor.state.readOnly) return
  status.textContent = session.hasUnsavedChanges ? "Not saved yet" : "Saved"
}
