/** The dialog that creates a stream. */

import { openDialog } from "../../components/dialog.js";
import { field } from "../../components/form.js";
import { toast } from "../../components/toast.js";
import { h, uniqueId } from "../../lib/dom.js";
import { href, navigate } from "../../lib/router.js";
import { createStream } from "./operations.js";

const CONTENT_TYPES = ["application/json", "text/plain", "application/octet-stream"];

/** Return the input for the path of a new stream. */
export function pathInput(value) {
  return h("input", { name: "path", class: "mono", value, required: true, autocomplete: "off", spellcheck: "false" });
}

/** Ask for the settings of a new stream, create it and open its page. */
export async function openCreateDialog(suggestedPath) {
  const typesId = uniqueId("content-types");
  const path = await openDialog({
    title: "New stream",
    submitLabel: "Create",
    body: [
      field({ label: "Path", hint: "Slashes group streams, as in chats/42." }, pathInput(suggestedPath)),
      field(
        { label: "Content type", hint: "The default stores JSON messages. Any other type stores bytes." },
        h("input", { name: "contentType", list: typesId, placeholder: CONTENT_TYPES[0], autocomplete: "off" }),
      ),
      h(
        "datalist",
        { id: typesId },
        CONTENT_TYPES.map((type) => h("option", type)),
      ),
      field(
        { label: "TTL in seconds", hint: "Optional. The stream expires after this time without a read or an append." },
        h("input", { name: "ttlSeconds", type: "number", min: 1, step: 1 }),
      ),
      field(
        { label: "Metadata", hint: "Optional. A JSON object of up to 4 KiB." },
        h("textarea", { name: "metadata", class: "mono", rows: 3, placeholder: '{"title": "New chat"}' }),
      ),
    ],
    async onSubmit(values) {
      await createStream(values.path, {
        contentType: values.contentType.trim() || CONTENT_TYPES[0],
        ttlSeconds: values.ttlSeconds,
        metadataJson: values.metadata.trim(),
      });
      return values.path;
    },
  });
  if (path === null) return;
  toast("Stream created.");
  navigate(href("streams", path));
}
