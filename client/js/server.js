// The entry point for backends. It uses only Web APIs. SPDX-License-Identifier: Apache-2.0
export { protectAnswer, protectChatRun, stopAnswer, stopChatRun } from "./server/answers.js";
export { Cluster, ClusterError } from "./server/cluster.js";
export { tenantPrefix } from "./server/paths.js";
export { mint } from "./server/tokens.js";
export { getTenantUsage } from "./server/usage.js";
export { WebhookReceiver, WebhookVerificationError } from "./server/webhooks.js";
export { createSubscription, runWorker } from "./server/worker.js";
/** @typedef {import("./server/attempts.js").WorkItem} WorkItem */
