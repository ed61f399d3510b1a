// The lease of a webhook request, behind the interface of an exchange.
import { NO_CHECKPOINT } from "./attempts.js";
import { isPermanent, subscriptionUrl } from "./requests.js";

/** The time limit of an acknowledgement with offsets, which needs the shards of all their streams. */
const ACK_TIMEOUT_MS = 2000;

/** An adapter that grants each stream of a wake once, and ends the lease when all granted ones are returned. */
export class WakeLease {
  #cluster;
  #wake;
  #waiting;
  #idempotencyKey = crypto.randomUUID();
  #hasStarted = false;
  /** Whether the server has accepted the end of the lease. */
  isDone = false;

  /**
   * @param {import("../cluster.js").Cluster} cluster
   * @param {Required<import("./webhooks.js").Wake>} wake
   */
  constructor(cluster, wake) {
    this.#cluster = cluster;
    this.#wake = wake;
    this.#waiting = wake.streams
      .filter((stream) => stream.acked_offset < stream.tail_offset)
      .map(({ path, acked_offset, tail_offset, checkpoint }) => {
        return { path, offset: acked_offset, tail: tail_offset, checkpoint: { ...NO_CHECKPOINT, ...checkpoint } };
      })
      .sort((grant, other) => Number(other.checkpoint.running) - Number(grant.checkpoint.running));
  }

  /** @type {import("./requests.js").Exchange} */
  exchange = async (_, { acks, keep, take }, timeoutMs) => {
    const grants = this.#waiting.slice(0, take);
    const done = grants.length + keep.length === 0;
    // The next wake would take the mark of an interruption for a crash.
    const converted = acks.map(({ path, checkpoint, ...cursor }) => {
      const running = checkpoint.running && keep.includes(path);
      return { ...cursor, stream: path, checkpoint: { ...checkpoint, running } };
    });
    const needsRequest = !this.isDone && (this.#hasStarted || done);
    const isStored = needsRequest && (await this.#acknowledge(converted, done, timeoutMs));
    this.#hasStarted = true;
    this.isDone ||= done;
    this.#waiting.splice(0, done ? Infinity : grants.length);
    return {
      grants,
      generation: this.#wake.generation,
      lease_ttl_ms: this.#wake.lease_ttl_ms,
      shared: true, // Asking again would not find new work.
      has_more: this.#waiting.length > 0,
      unstored: isStored ? [] : acks.map((ack) => ack.path),
    };
  };

  /** @type {(acks: object[], done: boolean, timeoutMs: number) => Promise<boolean>} Whether the acks are stored. */
  async #acknowledge(acks, done, timeoutMs) {
    // A heartbeat needs only the subscription's shard. If the offsets fail again after it, another one is down.
    for (const isLast of [false, true]) {
      try {
        await this.#post(acks, done, Math.min(timeoutMs, ACK_TIMEOUT_MS));
        return true;
      } catch (error) {
        if (isPermanent(error)) throw error;
        await this.#post([], done && isLast, timeoutMs);
      }
    }
    return false;
  }

  /** @type {(acks: object[], done: boolean, attemptTimeoutMs: number) => Promise<void>} */
  async #post(acks, done, attemptTimeoutMs) {
    const { subscription_id, wake_id, generation, callback_token } = this.#wake;
    const url = subscriptionUrl(this.#cluster, subscription_id, "/ack");
    const headers = { Authorization: `Bearer ${callback_token}` };
    const body = JSON.stringify({ wake_id, generation, acks, done, idempotency_key: this.#idempotencyKey });
    await this.#cluster.send("POST", url, { headers, body, timeoutMs: 0, attemptTimeoutMs }).catch((error) => {
      // Unlike a claim, a wake cannot start again or wait for quota.
      if (["FENCED", "quota_exceeded"].includes(error?.code)) error.code = "wake_ended";
      throw error;
    });
  }
}
