import type { Cluster } from "../cluster.js";
import type { Notification } from "./notification.js";
/** The watch of all tenants' chats. It is open while it has subscribers. */
export declare class ChatWatcher {
    #private;
    /** @param {Cluster} cluster */
    constructor(cluster: Cluster);
    /**
     * Report the changes from now on, and return a function that ends the subscription.
     * @param {string} key The path of a chat, or the prefix of a tenant's chats.
     * @param {Notification} notification
     */
    subscribe(key: string, notification: Notification): () => void;
}
