export { protectAnswer, protectChatRun, stopAnswer, stopChatRun } from "./server/answers.js";
export { Cluster, ClusterError } from "./server/cluster.js";
export { tenantPrefix } from "./server/paths.js";
export { mint } from "./server/tokens.js";
export { getTenantUsage } from "./server/usage.js";
export { WebhookReceiver, WebhookVerificationError } from "./server/webhooks.js";
export { createSubscription, runWorker } from "./server/worker.js";
export type WorkItem = import("./server/attempts.js").WorkItem;
/** @typedef {import("./server/attempts.js").WorkItem} WorkItem */
