// Combines the application's parser, wrapper and handler into one function.
import { types } from "node:util";
import { unwrapBytes } from "./bytes.js";
import type { BatchJob, DeliveredJob } from "./job.js";
import type { RunningJob } from "./running-job.js";
import type { Around } from "./work-options.js";

export type Handler = (jobs: RunningJob[]) => unknown;
export type Parse<T> = (data: unknown) => T;

/** A schema of Zod, which declares its input as Standard Schema defines. */
interface Schema<T, Input> {
  parse(data: unknown): T;
  readonly "~standard"?: { readonly types?: { readonly input: Input } | undefined };
}

export type Parser<T, Input = unknown> = Parse<T> | Schema<T, Input>;

export function singleHandler<T>(handler: (job: DeliveredJob<T>) => unknown, parse?: Parse<T>, around?: Around<DeliveredJob<T>>): Handler {
  checkFunctions(handler, around);
  // A job that cannot be parsed fails inside the wrapper, so that an error tracker sees it.
  const run = (job: DeliveredJob<T> & RunningJob) => {
    if (job.failure) throw job.failure.error;
    return handler(job);
  };
  return (jobs) => {
    parseAll(jobs, parse);
    const job = jobs[0] as DeliveredJob<T> & RunningJob;
    return around ? wrap(job, job, run, around) : run(job);
  };
}

export function batchHandler<T>(handler: (jobs: BatchJob<T>[]) => unknown, parse?: Parse<T>, around?: Around<BatchJob<T>[]>): Handler {
  checkFunctions(handler, around);
  return (jobs) => {
    parseAll(jobs, parse);
    const runnable = jobs.filter((job) => !job.blocked) as (BatchJob<T> & RunningJob)[];
    if (!runnable[0]) return undefined;
    return around ? wrap<BatchJob<T>[]>(runnable, runnable[0], handler, around) : handler(runnable);
  };
}

function checkFunctions(handler: unknown, around: unknown): void {
  if (typeof handler !== "function") throw new TypeError("the first argument of work must be the handler");
  if (types.isGeneratorFunction(handler)) throw new TypeError("the handler is a generator, whose code would never run");
  if (around && typeof around !== "function") throw new TypeError("around must be a function");
}

export function parseWith<T>(parser: Parser<T>): Parse<T> {
  if (typeof parser === "function") return parser;
  if (typeof parser.parse === "function") return (data) => parser.parse(data);
  throw new TypeError("the second argument of queue must be a function that parses a payload, or a schema; pass options to declare");
}

function parseAll(jobs: RunningJob[], parse?: Parse<unknown>): void {
  for (const job of jobs) {
    try {
      job.data = unwrapBytes(job.data, job.delivery.headers);
      if (parse) job.data = parse(job.data);
    } catch (error) {
      job.fail(error);
    }
  }
}

/**
 * A wrapper that forgets to await `run` or to rethrow its error must not complete the job.
 * `job` stands for the whole call, because a batch is interrupted and abandoned as a whole.
 */
async function wrap<Work>(work: Work, job: RunningJob, handler: (work: Work) => unknown, around: Around<Work>): Promise<void> {
  let running: Promise<void> | undefined;
  let ended: Promise<unknown> | undefined;
  const run = async () => {
    // A wrapper that repeats failed calls must not start the handler of a job that has already failed at its time limit.
    if (job.abandonedBy) throw job.abandonedBy;
    await handler(work);
    // The job runs again, so the wrapper must not record a success.
    if (job.interrupted) job.signal.throwIfAborted();
  };
  try {
    await around(work, () => {
      const call = (running = run());
      ended = Promise.all([ended, call.catch(() => undefined)]);
      const outcome = new Promise<void>((resolve, reject) => {
        job.onAbandoned = reject;
        call.then(resolve, reject);
      });
      outcome.catch(() => undefined);
      return outcome;
    });
  } finally {
    await ended;
  }
  if (!running) throw new TypeError("around returned without calling run");
  await running;
}
