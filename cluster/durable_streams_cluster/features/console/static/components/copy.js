/** Copying to the clipboard. */

import { h } from "../lib/dom.js";
import { button } from "./button.js";
import { icon } from "./icon.js";
import { toast } from "./toast.js";

const CONFIRMATION_MS = 1500;

/**
 * Create a button that copies a text.
 *
 * @param {string | (() => string)} text The text, or a function that returns it at the time of the click.
 */
export function copyButton(text, { label = "Copy", isIconOnly = false } = {}) {
  const element = button({ label, icon: "copy", isIconOnly, variant: isIconOnly ? "ghost" : undefined, onclick: copy });
  const showIcon = (name) => element.querySelector(".icon")?.replaceWith(icon(name));

  async function copy() {
    if (!(await writeClipboard(typeof text === "function" ? text() : text, element))) {
      toast("The browser denied access to the clipboard.", "danger");
      return;
    }
    toast("Copied to the clipboard.");
    showIcon("check");
    setTimeout(() => showIcon("copy"), CONFIRMATION_MS);
  }

  return element;
}

/** Create a block of code with a copy button. `label` says what the code is, such as "curl". */
export function codeBlock(text, { label = "code" } = {}) {
  return h(
    "div",
    { class: "code-block" },
    h("pre", h("code", text)),
    copyButton(text, { label: `Copy ${label}`, isIconOnly: true }),
  );
}

/** Copy `text` and return whether it worked. Pages on plain HTTP, other than localhost, lack the Clipboard API. */
async function writeClipboard(text, trigger) {
  if (navigator.clipboard) {
    return navigator.clipboard.writeText(text).then(
      () => true,
      () => false,
    );
  }
  const source = h("textarea", { class: "visually-hidden", value: text });
  trigger.after(source); // Everything outside an open dialog is inert, and cannot be selected.
  source.select();
  const isCopied = document.execCommand("copy");
  source.remove();
  trigger.focus();
  return isCopied;
}
