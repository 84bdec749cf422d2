import { clearTimeout, clock, setTimeout } from "./clock.js";
import type { WorkerContext } from "./context.js";
import { JobTimeoutError, RegentError } from "./errors.js";
import type { RunningJob } from "./running-job.js";

/** An interrupted handler gets this long to clean up before the next job starts. */
const CLEANUP_MS = 250;
const ABANDONED_MAX = 10;

/** Ends the wait for handlers that take too long. JavaScript cannot stop them, so it counts those that keep running. */
export class TimeLimit {
  #abandoned = 0;

  constructor(
    private readonly worker: WorkerContext,
    private readonly seconds: number,
  ) {}

  /** Marks the jobs as failed at the limit. */
  async run(jobs: RunningJob[], handler: () => unknown): Promise<void> {
    const deadline = clock.now() + this.seconds * 1000;
    const running = Promise.resolve(handler());
    const ended = running.catch(() => undefined);
    if (await endsWithin(ended, deadline - clock.now())) return void (await running);
    const error = new JobTimeoutError(`the handler timed out at its time limit of ${this.seconds} seconds`);
    const failure = { error };
    for (const job of jobs) {
      job.failure ??= failure;
      job.abandon(error);
    }
    if (!(await endsWithin(ended, CLEANUP_MS))) this.#count(jobs, ended);
  }

  #count([job]: RunningJob[], ended: Promise<unknown>): void {
    const { http, settings } = this.worker;
    http.log.warn(`the handler of job ${job?.id} of queue ${job?.queue} ignores job.signal after its time limit, and was abandoned`);
    void ended.then(() => this.#abandoned--);
    if (++this.#abandoned <= Math.max(ABANDONED_MAX, settings.concurrency)) return;
    const { kind, name } = settings.source;
    this.worker.report(new RegentError(`${this.#abandoned} abandoned handlers of ${kind} ${name} still run; restart the process`));
  }
}

function endsWithin(ended: Promise<unknown>, ms: number): Promise<boolean> {
  return new Promise((resolve) => {
    // The timer must not keep the process alive after its worker has ended.
    const timer = setTimeout(resolve, Math.max(ms, 0), false).unref();
    void ended.then(() => {
      clearTimeout(timer);
      resolve(true);
    });
  });
}
