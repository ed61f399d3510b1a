// Recovery of failed answers. The Python SDK's `ai.ai_sdk.recovery` uses the same jobs and subscription.
//
// An answer has a job until a worker has seen that it needs no further attempt. A job is the final message of a leased
// stream, so the cluster appends it even if its process dies. A subscription delivers it to a worker, which starts an
// attempt if the answer has failed, and leaves the next job if the answer is then running or has to wait.
//
// A job has only IDs. The chat's log decides what it does, so a duplicate job can only start an attempt early.
import { sleep } from "../../connection/abort.js";
import { ignoreMissing } from "../chats/errors.js";
import { createId } from "../chats/store.js";
import { ClusterError } from "../cluster.js";
import { encodeUtf8 } from "../encoding.js";
import { LeaseKeeper } from "../lease-keeper.js";
import { createSubscription, runWorker } from "../subscriptions/worker.js";

/** @import { AnswerJob, RecoveryOptions } from "../ai-sdk.js" */
/** @import { WorkItem } from "../subscriptions/attempts.js" */
/** @import { ChatBackend } from "../chats/backend.js" */
/** @import { AnswerStatus } from "./completion.js" */

/**
 * A job is `postponed` if its answer needs an attempt, but its user already runs `maxAnswers` attempts.
 * @typedef {AnswerStatus | "postponed"} JobStatus
 */

/** One rolling deployment can use several attempts. */
const DEFAULT_MAX_ATTEMPTS = 5;
const DEFAULT_RETRY_DELAY_SECONDS = 20;
/** The range of a writer lease that the cluster accepts. */
const MIN_LEASE_SECONDS = 1;
const MAX_LEASE_SECONDS = 3600;
/** The longest time for which a job waits for a worker. */
const JOB_TTL_SECONDS = 24 * 3600;
const JOB_HEADERS = { "Content-Type": "application/json", "Stream-TTL": String(JOB_TTL_SECONDS) };
const CLOSE_HEADERS = { "Stream-Closed": "true" };
/**
 * The time by which a job's lease exceeds its answer's. After a crash, the answer must fail before its job is
 * delivered, even though the job's last heartbeat can be older than the answer's.
 */
const JOB_LEASE_MARGIN_SECONDS = 3;
/** The timeouts for the creation or deletion of a job. They outlast an election, and leave time to try another node. */
const WRITE_TIMEOUTS = { timeoutMs: 5000, attemptTimeoutMs: 3000 };
/** The timeouts for ending a lease. They are short, because a shutdown waits for it, and the lease expires anyway. */
const RELEASE_TIMEOUTS = { timeoutMs: 0, attemptTimeoutMs: 1500 };
/** The time for which jobs wait after a crash of the worker. An existing subscription refuses a different value. */
const WORKER_LEASE_MS = 10_000;
/** The number of failures after which a job is dead-lettered. With the default delay, they take about an hour. */
const MAX_FAILED_DELIVERIES = 10;
/** A delivery whose hook hangs holds its slot for a minute more than this, and delays one that must run alone. */
const DELIVERY_TIMEOUT_MS = 30_000;
const CONCURRENT_DELIVERIES = 100;
const MIN_RESTART_DELAY_MS = 1000;
const MAX_RESTART_DELAY_MS = 30_000;
/** The characters that have a special meaning in the pattern or the name of a subscription. */
const RESERVED_CHARACTER = /[*%~]/;
const WORKER_FAILURE = "the recovery worker failed (retrying)";

/** The jobs and the worker of one chat handler. */
export class AnswerRecovery {
  #backend;
  #cluster;
  #startAttempt;
  #jobPrefix;
  #subscription;
  #wakePath;
  #jobLeaseSeconds;
  #maxAttempts;
  #retryDelaySeconds;
  #onExhausted;

  /**
   * @param {ChatBackend} backend
   * @param {(job: AnswerJob, maxAttempts: number, signal: AbortSignal) => Promise<JobStatus>} startAttempt Starts
   *   an attempt if the answer needs one, and does not wait for its end.
   * @param {RecoveryOptions} options
   * @throws {TypeError} An option or the handler's prefix is invalid.
   */
  constructor(backend, startAttempt, options) {
    const { maxAttempts = DEFAULT_MAX_ATTEMPTS, retryDelaySeconds = DEFAULT_RETRY_DELAY_SECONDS } = options;
    const { prefix } = backend;
    if (RESERVED_CHARACTER.test(prefix)) {
      throw new TypeError(`recovery needs a prefix without the characters *%~, got "${prefix}"`);
    }
    if (!Number.isInteger(maxAttempts) || maxAttempts < 1) {
      throw new TypeError(`maxAttempts must be a positive integer, got ${maxAttempts}`);
    }
    if (!(retryDelaySeconds >= MIN_LEASE_SECONDS && retryDelaySeconds <= MAX_LEASE_SECONDS)) {
      const range = `from ${MIN_LEASE_SECONDS} to ${MAX_LEASE_SECONDS}`;
      throw new TypeError(`retryDelaySeconds must be ${range}, got ${retryDelaySeconds}`);
    }
    this.#backend = backend;
    this.#cluster = backend.store.cluster;
    this.#startAttempt = startAttempt;
    this.#jobPrefix = `answer-jobs/${prefix}/`;
    this.#subscription = `answers-${prefix}`;
    this.#wakePath = `wakes/${this.#subscription}`;
    this.#jobLeaseSeconds = Math.min(Number(backend.leaseSeconds) + JOB_LEASE_MARGIN_SECONDS, MAX_LEASE_SECONDS);
    this.#maxAttempts = maxAttempts;
    this.#retryDelaySeconds = Number(retryDelaySeconds);
    this.#onExhausted = options.onExhausted ?? this.#reportExhausted.bind(this);
  }

  /**
   * Create the subscription, and start a worker that runs until the handler closes. The worker reports and retries an
   * outage or a suspension.
   */
  async start() {
    try {
      await this.#subscribe().catch(ignoreSuspension);
      await this.#checkPermissions();
    } catch (error) {
      if (!(error instanceof ClusterError)) throw error;
      if (error.status === 403) {
        const need = `the backend's token needs all scopes on ${this.#jobPrefix} and ${this.#wakePath}`;
        const fix = "mint it with --all answer-jobs/ --all wakes/";
        throw new ClusterError(`cannot recover answers: ${need}; ${fix} (${error.message})`, error);
      }
      if (!error.isTemporary) throw error;
      this.#report(WORKER_FAILURE, error);
    }
    this.#superviseWorker(this.#backend.closeSignal);
  }

  /**
   * Hold a job while a page's response is written, and then append it. If the job cannot be created, the response is
   * written anyway.
   * @param {AnswerJob} job
   * @param {(creating: Promise<void>) => Promise<void>} write Must await its argument before it calls the model.
   */
  async holdDuring(job, write) {
    const path = this.#newPath();
    const creating = this.#create(path, job, this.#jobLeaseSeconds).catch((error) => {
      this.#report("cannot create the job of an answer; it will not be recovered", error);
    });
    const heartbeats = new AbortController();
    // Once the lease has expired, the worker has the job.
    creating.then(() => new LeaseKeeper(this.#cluster, path).sendHeartbeats(heartbeats.signal)).catch(() => {});
    try {
      await write(creating);
    } finally {
      heartbeats.abort();
      // If this fails, the expiry of the lease appends the job.
      await this.#append(path, job).catch(() => {});
    }
  }

  /**
   * Hold a job while its question is stored, and then append it. A call of `storeQuestion` that fails may still have
   * taken effect, so its job is left to the expiry of the lease.
   * @param {AnswerJob} job
   * @param {() => Promise<unknown>} storeQuestion
   */
  async queueAfter(job, storeQuestion) {
    const path = this.#newPath();
    await this.#create(path, job, this.#jobLeaseSeconds);
    await new LeaseKeeper(this.#cluster, path).renewDuring(storeQuestion);
    try {
      await this.#append(path, job);
    } catch {
      // If the lease has expired early, a worker may have found no question and deleted the job.
      await this.#create(this.#newPath(), job, MIN_LEASE_SECONDS);
    }
  }

  #newPath() {
    return this.#jobPrefix + createId();
  }

  /**
   * Create the stream of a job. Without heartbeats, the job is due after one lease duration.
   * @param {string} path
   * @param {AnswerJob} job
   * @param {number} leaseSeconds
   */
  async #create(path, job, leaseSeconds) {
    const headers = {
      ...JOB_HEADERS,
      "Stream-Lease-Duration": leaseSeconds.toFixed(3),
      // IDs can have characters that a header cannot carry as text.
      "Stream-Lease-Final-Message": `:${encodeUtf8(JSON.stringify(job)).toBase64()}:`,
    };
    await this.#cluster.send("PUT", path, { headers, ...WRITE_TIMEOUTS });
  }

  /**
   * Make a job due at once.
   * @param {string} path
   * @param {AnswerJob} job
   */
  async #append(path, job) {
    await this.#cluster.send("POST", path, { headers: CLOSE_HEADERS, body: JSON.stringify(job), ...RELEASE_TIMEOUTS });
  }

  /** @param {string} path */
  async #delete(path) {
    await this.#cluster.send("DELETE", path, WRITE_TIMEOUTS).catch(ignoreMissing);
  }

  #subscribe() {
    const options = { pattern: `${this.#jobPrefix}*`, wakeStream: this.#wakePath, leaseMs: WORKER_LEASE_MS };
    return createSubscription(this.#cluster, this.#subscription, options);
  }

  /** Use each scope that the creation of the subscription does not need. */
  async #checkPermissions() {
    await this.#cluster.send("GET", this.#wakePath, { query: { offset: "now" } });
    const probe = this.#newPath();
    await this.#cluster.send("PUT", probe, { headers: JOB_HEADERS });
    await this.#cluster.send("POST", probe, { headers: CLOSE_HEADERS });
    await this.#delete(probe);
  }

  /** @param {AbortSignal} signal */
  async #superviseWorker(signal) {
    let delayMs = MIN_RESTART_DELAY_MS;
    while (!signal.aborted) {
      const startedAtMs = performance.now();
      try {
        await this.#subscribe();
        await this.#runWorker(signal);
      } catch (error) {
        this.#report(WORKER_FAILURE, error);
      }
      if (performance.now() - startedAtMs > MAX_RESTART_DELAY_MS) delayMs = MIN_RESTART_DELAY_MS;
      await sleep(delayMs, signal).catch(() => {});
      delayMs = Math.min(2 * delayMs, MAX_RESTART_DELAY_MS);
    }
  }

  /** @param {AbortSignal} signal */
  #runWorker(signal) {
    const running = runWorker(this.#cluster, this.#subscription, (work) => this.#deliver(work), {
      maxAttempts: MAX_FAILED_DELIVERIES,
      delayMs: Math.round(1000 * this.#retryDelaySeconds),
      timeoutMs: DELIVERY_TIMEOUT_MS,
      concurrency: CONCURRENT_DELIVERIES,
      onWarning: (message, fields) => this.#report(`recovery: ${message}`, fields),
      signal,
    });
    // A shutdown waits until the worker has released its lease. The caller receives its error.
    this.#backend.track(running.catch(() => {}));
    return running;
  }

  /**
   * Process a job. It must not wait for the answer, which would outlast the delivery's timeout.
   * @param {WorkItem} work
   */
  async #deliver(work) {
    /** @type {AnswerJob} */
    const job = work.json();
    const status = await this.#startAttempt(job, this.#maxAttempts, work.signal);
    if (status === "streaming" || status === "postponed") {
      await this.#create(this.#newPath(), job, this.#retryDelaySeconds);
    } else if (status === "exhausted") {
      await this.#onExhausted(job);
    }
    try {
      await this.#delete(work.path);
    } catch (error) {
      // Repeating the delivery would create the next job twice.
      this.#report("cannot delete a processed job; it will expire", error);
    }
  }

  /** @param {AnswerJob} job */
  #reportExhausted(job) {
    this.#report("an answer has failed and has no attempt left", job);
  }

  /**
   * @param {string} message
   * @param {unknown} cause
   */
  async #report(message, cause) {
    try {
      await this.#backend.onError(new Error(message, { cause }));
    } catch (error) {
      // A failure of the application's logger must end neither the worker nor the process.
      console.error(message, cause, error);
    }
  }
}

/** @param {unknown} error */
function ignoreSuspension(error) {
  if (!(error instanceof ClusterError && error.code === "SUBSCRIPTION_SUSPENDED")) throw error;
}
