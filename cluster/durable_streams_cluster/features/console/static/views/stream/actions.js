/** The actions of the stream page. */

import { confirmAction, openDialog } from "../../components/dialog.js";
import { field } from "../../components/form.js";
import { tabs } from "../../components/tabs.js";
import { toast } from "../../components/toast.js";
import { h } from "../../lib/dom.js";
import { formatBytes } from "../../lib/format.js";
import { parseOffset } from "../../lib/offsets.js";
import { href, navigate } from "../../lib/router.js";
import { session } from "../../lib/session.js";
import { pathInput } from "../streams/create.js";
import { folderBreadcrumbs } from "../streams/labels.js";
import { closeStream, deleteStream, forkStream } from "../streams/operations.js";
import { snippetPanel } from "../streams/snippets.js";
import { openAppendDialog } from "./append.js";

/** @typedef {import("../streams/operations.js").Stream} Stream */

const mayAppend = (stream) => !stream.closed && session.can("append", stream.path);
const mayFork = (stream) => session.can("read", stream.path) && session.canAny("create");
const mayDelete = (stream) => session.can("delete", stream.path);

/**
 * The actions, in the order of their buttons. Those that cannot be undone have no shortcut.
 *
 * A dialog with `hasDraft` stays open if the stream is recreated. The others close, because a confirmation must not
 * apply to a stream that the user has not seen.
 * @type {{label: string, icon: string, variant?: import("../../components/button.js").Variant, keys?: string,
 *   hasDraft?: boolean, isAllowed: (stream: Stream) => boolean, run: (stream: Stream) => Promise<void>}[]}
 */
export const ACTIONS = [
  { label: "Copy as code", icon: "terminal", keys: "c", isAllowed: () => true, run: showSnippets },
  { label: "Fork", icon: "fork", keys: "f", hasDraft: true, isAllowed: mayFork, run: fork },
  { label: "Close stream", icon: "lock", isAllowed: mayAppend, run: close },
  { label: "Delete", icon: "trash", isAllowed: mayDelete, run: remove },
  { label: "Append", icon: "send", variant: "primary", keys: "a", hasDraft: true, isAllowed: mayAppend, run: append },
];

async function append(stream) {
  if (await openAppendDialog(stream)) toast("Data appended.");
}

async function fork(stream) {
  const path = await openDialog({
    title: "Fork stream",
    submitLabel: "Fork",
    body: [
      field({ label: "Path of the fork" }, pathInput(`${stream.path}-fork`)),
      field(
        { label: "Fork offset", hint: "The fork inherits the data before this offset. The default is the tail." },
        h("input", { name: "offset", class: "mono", placeholder: stream.nextOffset, autocomplete: "off" }),
      ),
    ],
    async onSubmit(values) {
      const text = values.offset.trim();
      await forkStream(stream.path, values.path, parseOffset(text) ?? text);
      return values.path;
    },
  });
  if (path === null) return;
  toast("Fork created.");
  navigate(href("streams", path));
}

async function close({ path }) {
  const isClosed = await confirmAction({
    title: "Close this stream?",
    message: [pathLabel(path), "The stream will stay readable, but it will reject all appends. You cannot reopen it."],
    confirmLabel: "Close stream",
    onConfirm: () => closeStream(path),
  });
  if (isClosed) toast("Stream closed.");
}

/** @param {Stream} stream */
async function remove({ path, sizeBytes, forkCount }) {
  const isDeleted = await confirmAction({
    title: "Delete this stream?",
    message: [
      pathLabel(path),
      `The stream and its ${sizeBytes ? `${formatBytes(sizeBytes)} of ` : ""}data will be deleted.`,
      " You cannot undo this.",
      forkCount ? " Its forks keep the data that they inherit, and its path stays reserved while they exist." : "",
    ],
    confirmLabel: "Delete stream",
    typeToConfirm: "delete",
    onConfirm: () => deleteStream(path),
  });
  if (!isDeleted) return;
  toast("Stream deleted.");
  const [parent] = folderBreadcrumbs(path).slice(-1);
  navigate(parent.href);
}

/** Return the path as a paragraph, so that a right-to-left override in it cannot reverse the warning that follows. */
function pathLabel(path) {
  return h("p", { class: "mono stream-path" }, path);
}

async function showSnippets(stream) {
  const panel = snippetPanel(stream, ["read"]);
  const operations = tabs({
    label: "Operation",
    items: [
      { id: "read", label: "Read" },
      { id: "follow", label: "Follow" },
      { id: "append", label: "Append" },
      { id: "create", label: "Create" },
      { id: "fork", label: "Fork" },
      { id: "close", label: "Close" },
      { id: "delete", label: "Delete" },
    ],
    selected: "read",
    // A repeated create fails once the stream has changed, for example by being closed.
    onSelect: (id) => panel.setOperations([id], id === "create" ? `${stream.path}-new` : stream.path),
  });
  await openDialog({ title: "Copy as code", isWide: true, body: [operations, panel.element] });
}
