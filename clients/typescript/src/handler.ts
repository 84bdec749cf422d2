// Combines the application's parser, wrapper and handler into one function.
import type { BatchJob, DeliveredJob, RunningJob } from "./job.js";
import type { Around } from "./work-options.js";

export type Handler = (jobs: RunningJob[]) => unknown;
type Parse<T> = (data: unknown) => T;

export function singleHandler<T>(handler: (job: DeliveredJob<T>) => unknown, parse?: Parse<T>, around?: Around<DeliveredJob<T>>): Handler {
  checkFunctions(handler, parse, around);
  // A job that cannot be parsed fails inside the wrapper, so that an error tracker sees it.
  const run = (job: DeliveredJob<T> & RunningJob) => {
    if (job.failure) throw job.failure.error;
    return handler(job);
  };
  return (jobs) => {
    if (parse) parseAll(jobs, parse);
    const job = jobs[0] as DeliveredJob<T> & RunningJob;
    return around ? wrap(job, run, around) : run(job);
  };
}

export function batchHandler<T>(handler: (jobs: BatchJob<T>[]) => unknown, parse?: Parse<T>, around?: Around<BatchJob<T>[]>): Handler {
  checkFunctions(handler, parse, around);
  return (jobs) => {
    if (parse) parseAll(jobs, parse);
    const runnable = jobs.filter((job) => !job.blocked) as BatchJob<T>[];
    if (runnable.length === 0) return undefined;
    return around ? wrap(runnable, handler, around) : handler(runnable);
  };
}

function checkFunctions(handler: unknown, parse: unknown, around: unknown): void {
  if (typeof handler !== "function") throw new TypeError("the first argument of work must be the handler");
  if (parse && typeof parse !== "function") throw new TypeError("the second argument of queue must be a function that parses a payload");
  if (around && typeof around !== "function") throw new TypeError("around must be a function");
}

function parseAll(jobs: RunningJob[], parse: Parse<unknown>): void {
  for (const job of jobs) {
    try {
      job.data = parse(job.data);
    } catch (error) {
      job.fail(error);
    }
  }
}

/** A wrapper that forgets to await `run` or to rethrow its error must not complete the job. */
async function wrap<Work>(work: Work, handler: (work: Work) => unknown, around: Around<Work>): Promise<void> {
  let running: Promise<void> | undefined;
  let ended: Promise<unknown> | undefined;
  const run = async () => void (await handler(work));
  try {
    await around(work, () => {
      running = run();
      ended = running.catch(() => undefined);
      return running;
    });
  } finally {
    await ended;
  }
  if (!running) throw new TypeError("around returned without calling run");
  await running;
}
