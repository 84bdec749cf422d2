import { RegentError } from "./errors.js";
import { isRetry, type Lane } from "./lease.js";
import type { RunningJob } from "./running-job.js";

/** The calls of the handler that a batch still needs, in order. A call that throws is replaced by its halves. */
export class Halves {
  /** The next call comes last. */
  readonly #calls: RunningJob[][];
  readonly #open: Set<Lane>;

  /** `jobs` has the jobs of each lane together, and in order. `onEnded` is called once for each lane that needs no further call. */
  constructor(
    jobs: RunningJob[],
    private readonly onEnded: (lane: Lane) => void,
  ) {
    this.#open = new Set(jobs.map((job) => job.lane));
    // A job that has failed before runs alone, so that it cannot use up the retries of others.
    this.#calls = jobs[0] && isRetry(jobs[0].lane) ? [jobs.slice(1), jobs.slice(0, 1)] : [jobs];
  }

  /** The jobs of the next call. They stay here until `take`, so that a shutdown finds them. */
  peek(): RunningJob[] {
    for (let jobs; (jobs = this.#calls.pop());) {
      const open = jobs.filter((job) => this.#open.has(job.lane));
      if (open.length === 0) continue;
      this.#calls.push(open);
      return open;
    }
    return [];
  }

  take(): RunningJob[] {
    const jobs = this.peek();
    this.#calls.pop();
    return jobs;
  }

  /** Runs these jobs again as two halves. Those that have already failed only accompany their neighbours until they are settled. */
  split(jobs: RunningJob[]): void {
    const reason = new RegentError("the job can no longer be acknowledged here, because its batch has thrown and runs again");
    const again = jobs.map((job) => job.again(reason));
    const runnable = again.filter((job) => !job.blocked);
    const middle = runnable[Math.ceil(runnable.length / 2)];
    const cut = middle ? again.indexOf(middle) : again.length;
    this.#calls.push(again.slice(cut), again.slice(0, cut));
  }

  /** Drops the lane's remaining jobs. */
  end(lane: Lane): void {
    if (this.#open.delete(lane)) this.onEnded(lane);
  }
}
