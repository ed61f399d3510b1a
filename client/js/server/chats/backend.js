// The part of a chat handler that does not depend on the frontend: routing, authentication, long polls and shutdown.
import { sleep } from "../../connection/abort.js";
import { DEFAULT_LEASE_SECONDS } from "../lease-keeper.js";
import { NO_STORE, RequestError, toErrorResponse, UNAVAILABLE_TEXT } from "./errors.js";
import { parseFileOrigins } from "./file-urls.js";
import { requireJsonContentType, respond } from "./json.js";
import { setChatLifetime } from "./lifetime.js";
import { SharedListings } from "./listings.js";
import { Notification } from "./notification.js";
import { ShareAuthority } from "./sharing.js";
import { ChatStore } from "./store.js";
import { watchTermination } from "./termination.js";
import { UserLimits } from "./user-limits.js";
import { ChatWatcher } from "./watcher.js";

/** @import { ChatSummary } from "../../chat-list.js" */
/** @import { Cluster } from "../cluster.js" */
/** @import { ChatList } from "./listings.js" */
/** @import { MeteredChat } from "./store.js" */
/** @import { ChatLimits, RequestMeter } from "./user-limits.js" */

const MIN_LEASE_SECONDS = 3;
/** The longest wait of a long poll. The next poll authenticates the user again. */
const POLL_TIMEOUT_MS = 15_000;
/** An idle poll that ends after this long without having read the cluster reports an outage, instead of no change. */
const STALLED_POLL_MS = 10_000;
/** How long a list stays watched after a poll, so that the page's next poll can use the kept listing. */
const LIST_LINGER_MS = 1000;
/** An idle poll renews its chat's TTL only when it starts. */
const POLLS_PER_TTL = 3;
/** The longest wait after SIGTERM. It is not zero, because the server may continue to accept requests for a while. */
const TERMINATING_POLL_TIMEOUT_MS = 1000;
/** The reason for aborting a poll. Creating one for each poll would be expensive. */
const POLL_ENDED = new Error("the poll has ended");
const DRAIN_TIMEOUT_MS = 20_000;
/** How long a shutdown waits for the answers that it has interrupted. */
const INTERRUPT_TIMEOUT_MS = 5000;

/**
 * The ID of the signed-in user, who is then their own tenant, or the IDs of both a tenant and a user. A tenant owns
 * chats, which all of its users share, and the limits apply to each user. Both kinds of ID share one namespace. Without
 * a user, the request gets status 401. An empty tenant is an error.
 * @typedef {string | {tenant: string, user: string | null | undefined} | null | undefined} Login
 */

/**
 * The options of every chat handler.
 * @typedef {object} ChatOptions
 * @property {Cluster} cluster
 * @property {(request: Request) => Login | Promise<Login>} authenticate Returns who has sent a request. It is called
 *   again every five seconds while the request streams another member's answer.
 * @property {(promise: Promise<unknown>) => void} [waitUntil] Receives the work that outlasts an HTTP response, such
 *   as an answer whose page has disconnected. Pass `after` from `next/server`, or your host's `waitUntil`.
 * @property {string[]} [clientTools] The names of the tools whose results a page may supply.
 * @property {string[]} [fileOrigins] The origins of the file URLs that a page may supply, such as
 *   `https://files.example.com`. A framework or the provider downloads these files. By default, a page can supply only
 *   `data:` URLs.
 * @property {string} [shareSecret] Enables sharing, and encrypts the share IDs. It is a random string of at least 32
 *   characters, and the same in every process.
 * @property {number} [ttlSeconds] A new chat expires after this long without a read or a write. By default, it never
 *   does.
 * @property {ChatLimits} [limits] Changes the limits of each user.
 * @property {string} [api] The path under which the handler is mounted. The default is `/api/chat`.
 * @property {string} [prefix] A chat's stream is `tenants/TENANT/PREFIX/CHAT_ID`. Each handler needs its own prefix.
 * @property {number} [leaseSeconds] An answer fails this long after a crash of its backend. The default is 30.
 * @property {(error: unknown) => void} [onError] Receives the exceptions of `generate`, and failures of the cluster.
 *   The default is `console.error`. Pages get a generic text, because exceptions can contain secrets.
 */

/**
 * The methods of every chat handler.
 * @typedef {object} ChatMethods
 * @property {(options: {tenant: string}) => Promise<ChatSummary[]>} listChats Returns a tenant's chats, starting with the
 *   one that changed last.
 * @property {(chatId: string, options: {tenant: string}) => Promise<void>} deleteChat Deletes a chat, if it exists. That
 *   ends its answer in flight, and revokes its share ID. After an error, repeat the call.
 * @property {(chatId: string, title: string, options: {tenant: string}) => Promise<void>} setTitle Sets the title in the
 *   list of chats, of which 100 characters are kept. Later messages do not change it. An empty title restores the
 *   default, which is the first user message. It throws if the chat does not exist.
 * @property {(chatId: string, ttlSeconds: number | null, options: {tenant: string}) => Promise<void>} setLifetime
 *   Replaces the TTL of a chat and its answers, including later ones. It counts from this call, and `null` keeps the
 *   chat forever. It throws if the chat does not exist. After any other error, repeat the call.
 * @property {(options?: {timeoutMs?: number}) => Promise<void>} close Waits for the answers that this process writes,
 *   and fails those that are still running after `timeoutMs` (by default 20 seconds). It ends the long polls. Later
 *   polls and messages get status 503.
 */

/**
 * What a route receives. `params` has the decoded segments of the path, by their names in the route's pattern.
 * @typedef {{request: Request, query: URLSearchParams, params: Record<string, string>, tenant: string,
 *   user: string, meter: RequestMeter}} UserContext
 * @typedef {UserContext & {chat: MeteredChat}} ChatContext
 */

/**
 * Routes by pattern, such as `POST /:id/stop`. A route whose pattern has `:id` receives a `ChatContext`, and the others
 * a `UserContext`. If sharing is enabled, visitors can use each `GET /:id` route under `/shared/:shareId`.
 * @typedef {Record<string, (context: ChatContext) => Promise<Response>>} Routes
 * @typedef {{pattern: string, expression: RegExp, route: Routes[string]}[]} RouteTable
 */

/** The state of one chat handler. Any process of the application can serve any request. */
export class ChatBackend {
  #options;
  #api;
  /** @type {ShareAuthority | undefined} */
  #shares;
  #limits;
  #watcher;
  #listings;
  #chatPollTimeoutMs;
  #closing = new AbortController();
  /** @type {Map<Promise<unknown>, AbortController | undefined>} The work in flight, and how to end it. */
  #tasks = new Map();
  /** @type {Set<AbortController>} */
  #polls = new Set();
  #endPolls = () => {
    for (const poll of this.#polls) poll.abort(POLL_ENDED);
  };

  /**
   * @param {ChatOptions & {generate: unknown}} options
   * @param {string} defaultPrefix
   * @throws {TypeError} An option is invalid.
   */
  constructor(options, defaultPrefix) {
    const { cluster, clientTools = [], leaseSeconds = DEFAULT_LEASE_SECONDS, api = "/api/chat" } = options;
    if (typeof cluster?.request !== "function") {
      throw new TypeError('the option "cluster" must be a Cluster from durable-streams-cluster/server');
    }
    for (const name of /** @type {const} */ (["authenticate", "generate"])) {
      if (typeof options[name] !== "function") throw new TypeError(`the option "${name}" must be a function`);
    }
    if (!Array.isArray(clientTools)) throw new TypeError('the option "clientTools" must be an array of tool names');
    if (!(leaseSeconds >= MIN_LEASE_SECONDS)) {
      throw new TypeError(`leaseSeconds must be at least ${MIN_LEASE_SECONDS}, got ${leaseSeconds}`);
    }
    this.#options = options;
    this.#limits = new UserLimits(options.limits);
    this.maxAnswers = this.#limits.maxAnswers;
    this.#api = api.replace(/\/$/, "");
    const prefix = options.prefix ?? defaultPrefix;
    this.store = new ChatStore(cluster, prefix, options.ttlSeconds);
    if (options.shareSecret !== undefined) this.#shares = new ShareAuthority(this.store, options.shareSecret, prefix);
    this.#watcher = new ChatWatcher(cluster);
    this.#listings = new SharedListings({
      listChats: (tenant) => this.#listChats(tenant),
      getRevision: (tenant) => this.#watcher.getRevision(this.store.prefixOf(tenant)),
      keepAlive: (work) => this.#keepAlive(work),
    });
    this.#chatPollTimeoutMs = Math.min(POLL_TIMEOUT_MS, ((options.ttlSeconds ?? Infinity) * 1000) / POLLS_PER_TTL);
    /** Aborted as the first step of `close`. */
    this.closeSignal = this.#closing.signal;
    this.prefix = prefix;
    this.clientTools = clientTools;
    this.fileOrigins = parseFileOrigins(options.fileOrigins);
    this.leaseSeconds = leaseSeconds;
    this.onError = options.onError ?? console.error;
  }

  /**
   * Return a handler that serves a frontend's routes, and those for the list, sharing and deletion.
   * @param {Routes} frontendRoutes
   * @returns {((request: Request) => Promise<Response>) & ChatMethods}
   */
  createHandler(frontendRoutes) {
    const { store } = this;
    /** @type {Routes} */
    const routes = {
      "GET /": (context) => this.#serveList(context),
      "DELETE /:id": ({ chat }) => store.delete(chat).then(respond),
      ...frontendRoutes,
      // These come last, so that a chat can have the ID "shared".
      ...this.#createSharingRoutes(frontendRoutes),
    };
    const table = Object.entries(routes).map(([pattern, route]) => ({ pattern, route, expression: compile(pattern) }));
    /** @param {Request} request */
    const handler = (request) => {
      const response = this.#route(table, request).catch((error) => toErrorResponse(error, this.onError));
      // A shutdown must also wait for a request that is about to start an answer. The caller receives its error.
      if (request.method !== "GET") this.runInBackground(response.catch(() => {}));
      return response;
    };
    /** @type {ChatMethods} */
    const methods = {
      listChats: ({ tenant }) => this.#listChats(tenant),
      deleteChat: async (chatId, { tenant }) => store.delete(store.open(tenant, chatId)),
      setTitle: async (chatId, title, { tenant }) => store.setCustomTitle(store.open(tenant, chatId), title),
      setLifetime: async (chatId, ttlSeconds, { tenant }) =>
        setChatLifetime(store, store.open(tenant, chatId), ttlSeconds),
      close: ({ timeoutMs = DRAIN_TIMEOUT_MS } = {}) => this.#close(timeoutMs),
    };
    return Object.assign(handler, methods);
  }

  /**
   * Keep the process alive for work that continues after an HTTP response, and report its error.
   * @param {Promise<unknown>} work
   * @param {AbortController} [shutdown] Aborted if a shutdown cannot wait for the work any longer.
   */
  runInBackground(work, shutdown) {
    this.#keepAlive(this.track(work, shutdown));
  }

  /** @param {Promise<unknown>} work A serverless host waits for it, but `close` does not. */
  #keepAlive(work) {
    this.#options.waitUntil?.(work);
  }

  /**
   * Make a shutdown wait for work, and report its error. Unlike `waitUntil`, this also works outside a request.
   * @param {Promise<unknown>} work
   * @param {AbortController} [shutdown]
   */
  track(work, shutdown) {
    const task = work.catch(this.onError).finally(() => this.#tasks.delete(task));
    this.#tasks.set(task, shutdown);
    return task;
  }

  /** Return a function that tells whether a shutdown has begun, either with `close` or with a signal. */
  watchShutdown() {
    const termination = watchTermination();
    return () => this.closeSignal.aborted || termination.hasBegun;
  }

  /** Throw a `RequestError` if a shutdown has begun. */
  requireOpen() {
    if (this.closeSignal.aborted) throw new RequestError("The server is shutting down. Try again.", 503);
  }

  /**
   * Return whether a request still has the login with which it has arrived.
   * @param {UserContext} context
   */
  async hasSameLogin({ request, tenant, user }) {
    const login = splitLogin(await this.#options.authenticate(request));
    return login.tenant === tenant && login.user === user;
  }

  /**
   * Serve a long poll.
   * @param {UserContext | ChatContext} context
   * @param {(signal: AbortSignal) => Promise<Response>} wait
   * @param {unknown} [unchanged] The body if a timeout, a disconnect or a shutdown ends the poll.
   */
  async poll(context, wait, unchanged) {
    const { request, meter } = context;
    this.requireOpen();
    meter.markWaiting(); // After a change, the next polls of all pages arrive together.
    const controller = new AbortController();
    const abort = () => controller.abort(POLL_ENDED);
    const termination = watchTermination();
    const timeoutMs = "chat" in context ? this.#chatPollTimeoutMs : POLL_TIMEOUT_MS;
    const timer = setTimeout(abort, termination.hasBegun ? TERMINATING_POLL_TIMEOUT_MS : timeoutMs);
    if (this.#polls.size === 0) termination.listeners.add(this.#endPolls);
    request.signal.addEventListener("abort", abort);
    if (request.signal.aborted) abort();
    this.#polls.add(controller);
    try {
      return await wait(controller.signal);
    } catch (error) {
      if (!controller.signal.aborted) throw error;
      const response = respond(unchanged);
      // A web server that shuts down waits for its open connections, and an idle tab would reuse this one forever.
      if (termination.hasBegun) response.headers.set("Connection", "close");
      return response;
    } finally {
      clearTimeout(timer);
      request.signal.removeEventListener("abort", abort);
      this.#polls.delete(controller);
      if (this.#polls.size === 0) termination.listeners.delete(this.#endPolls);
    }
  }

  /**
   * Serve a long poll that holds no request to the cluster while it waits.
   * @param {UserContext} context
   * @param {string} key The path of a chat, or the prefix of a tenant's chats.
   * @param {(signal: AbortSignal) => Promise<Response | undefined>} check Returns the HTTP response if there is news.
   *   It is called at once, and after each commit or deletion.
   * @param {unknown} [unchanged] As for `poll`.
   */
  pollIdle(context, key, check, unchanged) {
    const { meter } = context;
    /** @param {AbortSignal} signal */
    const wait = async (signal) => {
      const notification = new Notification();
      const unsubscribe = this.#watcher.subscribe(key, notification);
      const startedAtMs = performance.now();
      let hasChecked = false;
      try {
        for (let checkCount = 1; ; checkCount++) {
          const response = await check(signal);
          hasChecked = true;
          if (response) return response;
          meter.markWaiting();
          // A check that finds news is free, because the page then sends another request.
          if (checkCount > 1) await meter.throttle();
          await notification.wait(signal);
        }
      } catch (error) {
        const isStalled = !hasChecked && performance.now() - startedAtMs >= STALLED_POLL_MS;
        if (!signal.aborted || !isStalled) throw error;
        return toErrorResponse(new RequestError(UNAVAILABLE_TEXT, 503), () => {});
      } finally {
        const expectsListPoll = !("chat" in context) && !context.request.signal.aborted;
        if (expectsListPoll) this.#keepAlive(sleep(LIST_LINGER_MS).then(unsubscribe));
        else unsubscribe();
      }
    };
    return this.poll(context, wait, unchanged);
  }

  /**
   * @param {Routes} frontendRoutes
   * @returns {Routes}
   */
  #createSharingRoutes(frontendRoutes) {
    const shares = this.#shares;
    if (!shares) return {};
    /** @type {Routes} */
    const routes = {
      "POST /:id/share": async ({ request, chat }) => {
        requireJsonContentType(request);
        const share = await this.store.share(chat);
        return respond({ shareId: await shares.encode(share) });
      },
      "DELETE /:id/share": ({ chat }) => this.store.unshare(chat).then(respond),
    };
    for (const [pattern, route] of Object.entries(frontendRoutes)) {
      if (pattern.startsWith("GET /:id")) routes[pattern.replace(":id", "shared/:shareId")] = route;
    }
    return routes;
  }

  /**
   * @param {RouteTable} routes
   * @param {Request} request
   */
  async #route(routes, request) {
    const { pathname, searchParams: query } = new URL(request.url);
    if (!`${pathname}/`.startsWith(`${this.#api}/`)) {
      throw new RequestError(`${pathname} is not under ${this.#api}; set the option "api" of the chat handler`, 404);
    }
    const { pattern, route, params } = findRoute(routes, request.method, pathname.slice(this.#api.length));
    const shares = this.#shares;
    if (shares && "shareId" in params) {
      const share = await shares.verify(params.shareId);
      const { tenant } = share.chat;
      // The visitors of all of an owner's links count as one user, so that more links give no more resources.
      return this.#limits.serve(JSON.stringify([tenant]), false, (meter) => {
        const chat = { ...share.chat, isShared: true, meter };
        const read = () => route({ request, query, params, tenant, user: "", meter, chat });
        return shares.serve(params.shareId, { ...share, chat }, read);
      });
    }
    const { tenant, user } = parseLogin(await this.#options.authenticate(request));
    const isUrgent = request.method === "DELETE" || pattern.includes("/stop");
    return this.#limits.serve(JSON.stringify([tenant, user]), isUrgent, (meter) => {
      const context = { request, query, params, tenant, user, meter };
      if (!("id" in params)) return route(/** @type {ChatContext} */ (context));
      return route({ ...context, chat: { ...this.store.open(tenant, params.id), meter } });
    });
  }

  /**
   * @param {string} tenant
   * @returns {Promise<ChatSummary[]>}
   */
  async #listChats(tenant) {
    const summaries = [];
    for (const { share, ...summary } of await this.store.list(tenant)) {
      if (share && this.#shares) summary.shareId = await this.#shares.encode(share);
      summaries.push(summary);
    }
    return summaries;
  }

  /**
   * Respond with a tenant's chats. With the parameter `after`, first wait until the list has another version.
   * @param {UserContext} context
   */
  async #serveList(context) {
    const { query, tenant, meter } = context;
    const version = query.get("after");
    if (!version) return toListResponse(meter, await this.#listings.read(tenant));
    const countAtArrival = this.#listings.startedCount;
    return this.pollIdle(context, this.store.prefixOf(tenant), async () => {
      const list = await this.#listings.readChanged(tenant, version, countAtArrival);
      return list && toListResponse(meter, list);
    });
  }

  /** @param {number} timeoutMs */
  async #close(timeoutMs) {
    this.#closing.abort();
    this.#endPolls();
    this.#watcher.close();
    await this.#waitForTasks(timeoutMs);
    for (const shutdown of this.#tasks.values()) shutdown?.abort();
    await this.#waitForTasks(INTERRUPT_TIMEOUT_MS);
  }

  /** @param {number} timeoutMs */
  async #waitForTasks(timeoutMs) {
    const timer = new AbortController();
    const drain = async () => {
      while (this.#tasks.size > 0) await Promise.allSettled(this.#tasks.keys());
    };
    // A timer cannot wait longer than this.
    await Promise.race([drain(), sleep(Math.min(timeoutMs, 2 ** 31 - 1), timer.signal)]);
    timer.abort();
  }
}

/**
 * @param {RequestMeter} meter
 * @param {ChatList} list
 */
function toListResponse(meter, { body }) {
  meter.addMemory(body);
  return new Response(body, { headers: { ...NO_STORE, "Content-Type": "application/json" } });
}

/**
 * @param {Login} login
 * @throws {RequestError | TypeError} The login has no user, or no tenant.
 */
function parseLogin(login) {
  const { tenant, user } = splitLogin(login);
  if (!user) throw new RequestError("You are not signed in.", 401);
  if (typeof user !== "string" || typeof tenant !== "string" || tenant === "") {
    throw new TypeError(`the user and the tenant must be non-empty strings, got ${JSON.stringify({ user, tenant })}`);
  }
  return { tenant, user };
}

/** @param {Login} login */
function splitLogin(login) {
  return login && typeof login === "object" ? login : { tenant: login, user: login };
}

/** @param {string} pattern */
function compile(pattern) {
  const expression = pattern.replace(/\/$/, "").replace(/:(\w+)/g, "(?<$1>[^/]+)");
  return new RegExp(`^${expression}/?$`);
}

/**
 * @param {RouteTable} routes
 * @param {string} method
 * @param {string} path The part of the request's path that follows the mount point.
 * @throws {RequestError} No route matches.
 */
function findRoute(routes, method, path) {
  for (const { pattern, expression, route } of routes) {
    const match = expression.exec(`${method} ${path}`);
    if (!match) continue;
    const params = Object.entries(match.groups ?? {}).map(([name, segment]) => [name, decodeSegment(segment)]);
    return { pattern, route, params: /** @type {Record<string, string>} */ (Object.fromEntries(params)) };
  }
  const known = routes.map(({ pattern }) => pattern).join(", ");
  throw new RequestError(`the chat handler has no route ${method} ${path || "/"}; it serves ${known}`, 404);
}

/** @param {string} segment */
function decodeSegment(segment) {
  try {
    return decodeURIComponent(segment);
  } catch {
    throw new RequestError(`the path segment "${segment}" is not percent-encoded UTF-8`);
  }
}
