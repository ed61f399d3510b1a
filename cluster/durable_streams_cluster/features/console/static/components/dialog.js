/** Modal dialogs. The browser traps the focus in them and restores it afterwards. */

import { h, replace, uniqueId } from "../lib/dom.js";
import { button } from "./button.js";
import { field } from "./form.js";
import { banner } from "./states.js";
import { toast } from "./toast.js";

/** @import { Child } from "../lib/dom.js" */

/** The statuses of a request whose response was lost. */
const UNKNOWN_OUTCOME_STATUSES = new Set([0, 502, 504]);

/**
 * Show a dialog with a form.
 *
 * The user can close it while its request is in flight. That does not undo the request, so toasts report the outcome.
 *
 * @param {object} options
 * @param {string} options.title
 * @param {Child} options.body
 * @param {string} [options.submitLabel] Without it, the dialog has only a Close button.
 * @param {boolean} [options.isDanger] Whether submitting destroys data.
 * @param {boolean} [options.isWide]
 * @param {boolean} [options.isReadOnly] Whether submitting changes nothing on the server.
 * @param {(values: Record<string, string>, signal: AbortSignal) => any} [options.onSubmit] Receives the values of the
 *   named controls, and a signal that aborts when the dialog closes. If it throws, the dialog shows the error.
 * @returns {Promise<any>} The result of `onSubmit` (true if it has none), or null if the user cancelled.
 */
export function openDialog({
  title,
  body,
  submitLabel,
  isDanger = false,
  isWide = false,
  isReadOnly = false,
  onSubmit = () => {},
}) {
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
  const dialog = h("dialog", { class: classes, "aria-labelledby": titleId }, form);
  const closed = new AbortController();
  let result = null;
  let isPending = false;

  async function onsubmit(event) {
    event.preventDefault();
    if (isPending || !submit) return;
    setPending(true);
    replace(failure);
    try {
      result = (await onSubmit(readValues(form), closed.signal)) ?? true;
      if (dialog.open) dialog.close();
      else notify(`"${submitLabel}" succeeded.`, "success");
    } catch (error) {
      if (dialog.open) replace(failure, banner("danger", describe(error)));
      else if (error.name !== "AbortError") notify(`"${submitLabel}": ${describe(error)}`, "danger");
    } finally {
      setPending(false);
    }
  }

  function describe(error) {
    const mayHaveEffect = !isReadOnly && UNKNOWN_OUTCOME_STATUSES.has(error.status);
    return mayHaveEffect ? `${error.message} The request may have taken effect.` : error.message;
  }

  function notify(message, tone) {
    if (!isReadOnly) toast(message, tone);
  }

  function setPending(value) {
    isPending = value;
    if (submit) submit.ariaDisabled = String(value); // Unlike `disabled`, this keeps the focus.
  }

  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => {
    dialog.addEventListener("close", () => {
      if (isPending) notify("The request was already sent, and may still take effect.", "warning");
      closed.abort();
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
 * @param {(values: object, signal: AbortSignal) => Promise<any>} [options.onConfirm] The `onSubmit` of the dialog.
 * @returns {Promise<boolean>} Whether the user confirmed and `onConfirm` succeeded.
 */
export async function confirmAction({ title, message, confirmLabel, typeToConfirm, onConfirm }) {
  const body = [h("div", message), typeToConfirm ? confirmationField(typeToConfirm) : null];
  return (await openDialog({ title, body, submitLabel: confirmLabel, isDanger: true, onSubmit: onConfirm })) !== null;
}

/** Return whether any dialog is open. */
export function isDialogOpen() {
  return document.querySelector("dialog[open]") !== null;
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
