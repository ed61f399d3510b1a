export { repairUIMessages } from "./server/ai-sdk/interruptions.js";
export { protectAnswer, protectChatRun, stopAnswer, stopChatRun } from "./server/answers.js";
export { Cluster, ClusterError } from "./server/cluster.js";
export { tenantPrefix } from "./server/paths.js";
export { proxyFetch } from "./server/proxy-fetch.js";
export { WebhookReceiver, WebhookVerificationError } from "./server/subscriptions/webhooks.js";
export { createSubscription, runWorker, runWorkerPool, shareSubscription } from "./server/subscriptions/worker.js";
export { mint } from "./server/tokens.js";
export { getTenantUsage } from "./server/usage.js";
export type Generate = import("./server/answer-writer.js").Generate;
export type Checkpoint = import("./server/subscriptions/attempts.js").Checkpoint;
export type PendingStream = import("./server/subscriptions/attempts.js").PendingStream;
export type WorkItem = import("./server/subscriptions/attempts.js").WorkItem;
export type Messages = import("./server/subscriptions/batches.js").Messages;
export type Handler = import("./server/subscriptions/options.js").Handler;
export type WorkOptions = import("./server/subscriptions/options.js").WorkOptions;
export type ClusterOptions = import("./server/cluster.js").ClusterOptions;
export type RequestOptions = import("./server/cluster.js").RequestOptions;
export type ProxyOptions = import("./server/proxy-fetch.js").ProxyOptions;
export type Grants = import("./server/tokens.js").Grants;
export type Paths = import("./server/tokens.js").Paths;
export type Wake = import("./server/subscriptions/webhooks.js").Wake;
export type SubscriptionOptions = import("./server/subscriptions/worker.js").SubscriptionOptions;
export type WorkerOptions = import("./server/subscriptions/worker.js").WorkerOptions;
/** @typedef {import("./server/answer-writer.js").Generate} Generate */
/** @typedef {import("./server/subscriptions/attempts.js").Checkpoint} Checkpoint */
/** @typedef {import("./server/subscriptions/attempts.js").PendingStream} PendingStream */
/** @typedef {import("./server/subscriptions/attempts.js").WorkItem} WorkItem */
/** @typedef {import("./server/subscriptions/batches.js").Messages} Messages */
/** @typedef {import("./server/subscriptions/options.js").Handler} Handler */
/** @typedef {import("./server/subscriptions/options.js").WorkOptions} WorkOptions */
/** @typedef {import("./server/cluster.js").ClusterOptions} ClusterOptions */
/** @typedef {import("./server/cluster.js").RequestOptions} RequestOptions */
/** @typedef {import("./server/proxy-fetch.js").ProxyOptions} ProxyOptions */
/** @typedef {import("./server/tokens.js").Grants} Grants */
/** @typedef {import("./server/tokens.js").Paths} Paths */
/** @typedef {import("./server/subscriptions/webhooks.js").Wake} Wake */
/** @typedef {import("./server/subscriptions/worker.js").SubscriptionOptions} SubscriptionOptions */
/** @typedef {import("./server/subscriptions/worker.js").WorkerOptions} WorkerOptions */
