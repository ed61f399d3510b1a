/** Modal dialogs. The browser traps the focus in them and restores it afterwards. */

import { h, replace, uniqueId } from "../lib/dom.js";
import { button } from "./button.js";
import { field } from "./form.js";
import { banner } from "./states.js";

/** @import { Child } from "../lib/dom.js" */

/**
 * Show a dialog with a form.
 *
 * @param {object} options
 * @param {string} options.title
 * @param {Child} options.body
 * @param {string} [options.submitLabel] Without it, the dialog has only a Close button.
 * @param {boolean} [options.isDanger] Whether submitting destroys data.
 * @param {boolean} [options.isWide]
 * @param {(values: Record<string, string>) => any} [options.onSubmit] Receives the values of the named controls. If it
 *   throws, the dialog stays open and shows the error.
 * @returns {Promise<any>} The result of `onSubmit` (true if it has none), or null if the user cancelled.
 */
export function openDialog({ title, body, submitLabel, isDanger = false, isWide = false, onSubmit = () => {} }) {
  const titleId = uniqueId("dialog");
  const failure = h("div", { class: "dialog-error" });
  const cancel = button({ label: submitLabel ? "Cancel" : "Close", onclick: () => dialog.close() });
  const variant = isDanger ? "danger" : "primary";
  const submit = submitLabel ? button({ label: submitLabel, type: "submit", variant }) : null;
  const form = h(
    "form",
    { onsubmit },
    h("h2", { id: titleId }, title),
    h("div", { class: "dialog-body stack" }, body, failure),
    h("div", { class: "dialog-actions" }, cancel, submit),
  );
  const classes = ["dialog", isWide && "dialog-wide"];
  const dialog = h("dialog", { class: classes, "aria-labelledby": titleId, oncancel }, form);
  let result = null;
  let isPending = false;

  async function onsubmit(event) {
    event.preventDefault();
    if (isPending || !submit) return;
    setPending(true);
    replace(failure);
    try {
      result = (await onSubmit(readValues(form))) ?? true;
      dialog.close();
    } catch (error) {
      replace(failure, banner("danger", error.message));
    } finally {
      setPending(false);
    }
  }

  /** Ignore Escape while a request is in flight, because closing the dialog would not undo it. */
  function oncancel(event) {
    if (isPending) event.preventDefault();
  }

  function setPending(value) {
    isPending = value;
    cancel.disabled = value;
    if (submit) submit.ariaDisabled = String(value); // Unlike `disabled`, this keeps the focus.
  }

  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(result);
    });
  });
}

/**
 * Ask the user to confirm an action that cannot be undone.
 *
 * @param {object} options
 * @param {string} options.title
 * @param {Child} options.message
 * @param {string} options.confirmLabel
 * @param {string} [options.typeToConfirm] A text that the user must type, such as the name of the stream.
 * @param {() => Promise<any>} [options.onConfirm] Performs the action while the dialog is still open.
 * @returns {Promise<boolean>} Whether the user confirmed and `onConfirm` succeeded.
 */
export async function confirmAction({ title, message, confirmLabel, typeToConfirm, onConfirm }) {
  const body = [h("div", message), typeToConfirm ? confirmationField(typeToConfirm) : null];
  return (await openDialog({ title, body, submitLabel: confirmLabel, isDanger: true, onSubmit: onConfirm })) !== null;
}

/** Close all dialogs, as if the user had cancelled them. */
export function closeDialogs() {
  for (const dialog of document.querySelectorAll("dialog")) dialog.close();
}

/** @param {HTMLFormElement} form */
function readValues(form) {
  return Object.fromEntries(Array.from(new FormData(form), ([name, value]) => [name, String(value)]));
}

function confirmationField(expected) {
  const oninput = () => input.setCustomValidity(input.value === expected ? "" : "The text does not match.");
  const input = h("input", { class: "mono", required: true, autocomplete: "off", spellcheck: "false", oninput });
  return field({ label: ["Type ", h("code", expected), " to confirm"] }, input);
}
