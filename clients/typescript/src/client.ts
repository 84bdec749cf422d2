import type { Connection } from "./connection.js";
import type { Services } from "./context.js";
import { parseWith, type Parser } from "./handler.js";
import { Http, type HttpOptions } from "./http.js";
import type { Job } from "./job.js";
import { encode } from "./json.js";
import { checkOptions, type NoOptions } from "./known-options.js";
import { Log, STANDARD_ERROR, type Logger } from "./log.js";
import { Outbox, outboxes } from "./outbox.js";
import { Queue } from "./queue.js";
import { Receipts } from "./receipts.js";
import { RunningJob } from "./running-job.js";
import { Namespace } from "./source.js";
import { ClientTenant } from "./tenant.js";
import { flag, text } from "./values.js";
import { runWorkers, type WorkerDefinition, type Working } from "./workers.js";

export interface ClientOptions extends HttpOptions {
  /** Receives failed jobs, lost leases and retried requests. Default: standard error, through `console`. */
  logger?: Logger;
  /** Returns headers for each pushed message, such as the current trace. It runs in the context of the push. */
  messageHeaders?: () => Record<string, string> | undefined;
  /** Refuses a `connection` that is not in a transaction, such as one whose transaction has already rolled back. Default: true. */
  requireTransaction?: boolean;
  /** Lets a broker without its database spool pushes to an ordered queue, which can change their order. Default: they are retried. */
  spoolOrdered?: boolean;
}

type Method = "GET" | "POST" | "PUT" | "PATCH" | "DELETE";

const CLIENT_OPTIONS = [
  "url",
  "token",
  "headers",
  "timeoutMs",
  "ca",
  "agent",
  "fetch",
  "logger",
  "messageHeaders",
  "requireTransaction",
  "spoolOrdered",
] satisfies (keyof ClientOptions)[];

/** A client of a Regent broker. Create one per process. It needs no closing. */
export class Regent {
  readonly #services: Services;
  readonly #outbox: Outbox;

  constructor(options: ClientOptions = {}) {
    if (typeof options !== "object") throw new TypeError("pass the broker's address as new Regent({ url })");
    checkOptions("new Regent", options, CLIENT_OPTIONS);
    const log = new Log(options.logger ?? STANDARD_ERROR);
    const http = new Http(options, log);
    const receipts = new Receipts(log, flag("requireTransaction", options.requireTransaction), new ClientTenant(options, http));
    this.#services = { http, receipts };
    this.#outbox = new Outbox(this.#services, flag("spoolOrdered", options.spoolOrdered) ?? false, options.messageHeaders);
    outboxes.set(this, this.#outbox);
  }

  /**
   * A queue whose payloads have the type T. `parse` is a function or a Zod schema. If it throws for a received payload, that job fails.
   * If it transforms payloads, `Pushed` is their type before that.
   */
  queue<T = unknown, Pushed = T>(name: string, parse?: Parser<T, Pushed>, options: NoOptions = {}): Queue<T, Pushed> {
    checkOptions("queue", options, []);
    if (name == null) throw new TypeError("a queue needs a name");
    return new Queue(text("a queue's name", name), this.#services, this.#outbox, parse && parseWith(parse));
  }

  /** The queues of a namespace, such as `mail.urgent` and `mail.bulk` for `mail`. Its workers serve the highest `priority` first. */
  namespace<T = unknown>(name: string, parse?: Parser<T>, options: NoOptions = {}): Namespace<T> {
    checkOptions("namespace", options, []);
    if (typeof name !== "string" || name === "") throw new TypeError("a namespace needs a name");
    return new Namespace(name, this.#services, parse && parseWith(parse));
  }

  /** Runs the results of `queue.worker` and `queue.batchWorker` with one shutdown. An error that stops one of them stops all. */
  async work(workers: readonly WorkerDefinition[], options: { signal?: AbortSignal } = {}): Working {
    checkOptions("regent.work", options, ["signal"]);
    return runWorkers(workers, options.signal);
  }

  /** Completes jobs of a batch in your SQL transaction, with one statement. Call it last, and commit before the handler returns. */
  async ackBatch(jobs: readonly Pick<Job, "ack">[], connection: Connection, options: NoOptions = {}): Promise<void> {
    checkOptions("ackBatch", options, []);
    if (!Array.isArray(jobs)) throw new TypeError("the first argument of ackBatch must be an array of jobs");
    return RunningJob.ackBatch(jobs, connection);
  }

  /** Calls any route, such as `/api/v1/dlq?queue=mail`. Methods other than GET are retried only after a 429. */
  async request<R = unknown>(method: Method, path: `/${string}`, body?: unknown, options: NoOptions = {}): Promise<R> {
    checkOptions("request", options, []);
    if (!path.startsWith("/")) throw new TypeError("path must start with /");
    return this.#services.http.send(method, path, body === undefined ? undefined : encode(body), { idempotent: method === "GET" });
  }
}
