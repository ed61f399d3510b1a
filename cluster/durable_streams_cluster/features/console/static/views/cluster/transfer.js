/** The confirmation dialog for a leadership transfer. */

import { openDialog } from "../../components/dialog.js";
import { field } from "../../components/form.js";
import { toast } from "../../components/toast.js";
import { request } from "../../lib/api.js";
import { h } from "../../lib/dom.js";

/**
 * Ask for the new leader, and transfer leadership if the user confirms.
 * @param {import("./status.js").ShardStatus} shard
 * @param {{isOnlyShard: boolean}} options
 */
export async function openTransferDialog({ id, leader, members }, { isOnlyShard }) {
  const subject = isOnlyShard ? "leadership" : `leadership of shard ${id}`;
  const title = `Transfer ${subject}`;
  const candidates = members.filter((member) => member.voter && member.reachable && member.node !== leader);
  if (!leader || candidates.length === 0) {
    await openDialog({ title, body: h("p", {}, "A transfer needs a leader and another reachable voter.") });
    return;
  }
  const options = candidates.map(({ node }) => h("option", { value: node }, node));
  const transferee = await openDialog({
    title,
    body: [
      h("p", {}, h("strong", {}, leader), " steps down once the new leader has caught up. Writes pause briefly."),
      field({ label: "New leader" }, h("select", { name: "to" }, options)),
    ],
    submitLabel: "Transfer",
    async onSubmit({ to }) {
      await request("v1/admin/transfer-leadership", { method: "POST", json: { shard: id, to } });
      return to;
    },
  });
  if (transferee) toast(`Transferred ${subject} to ${transferee}`);
}
