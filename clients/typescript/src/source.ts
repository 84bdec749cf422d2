import type { Services } from "./context.js";
import { batchHandler, singleHandler, type Parse } from "./handler.js";
import type { BatchJob, DeliveredJob } from "./job.js";
import { checkOptions } from "./known-options.js";
import {
  BATCH_OPTIONS,
  batchSettings,
  WORK_OPTIONS,
  workSettings,
  type BatchOptions,
  type SourceName,
  type WorkOptions,
} from "./work-options.js";
import { runWorkers, WorkerDefinition, type Working } from "./workers.js";

/** Where workers get their jobs: a queue, or all queues of a namespace. */
export abstract class JobSource<T> {
  protected abstract readonly kind: SourceName["kind"];

  constructor(
    readonly name: string,
    protected readonly services: Services,
    private readonly parse?: Parse<T>,
  ) {}

  /**
   * Runs jobs until shutdown, and resolves with a `WorkEnd`. A handler completes its job by returning, and fails it by throwing.
   * The worker outlasts outages, but rejects with a `RequestError` if the broker refuses it.
   */
  async work(handler: (job: DeliveredJob<T>) => unknown, options: WorkOptions<T> = {}): Working {
    return runWorkers([this.worker(handler, options)], options.signal);
  }

  /** Like `work`, but the handler receives several jobs. If it throws, they run again in halves. `job.fail` fails a single one. */
  async workBatch(handler: (jobs: BatchJob<T>[]) => unknown, options: BatchOptions<T> = {}): Working {
    return runWorkers([this.batchWorker(handler, options)], options.signal);
  }

  /** Takes the arguments of `work`, and defines a worker for `regent.work` without starting it. */
  worker(handler: (job: DeliveredJob<T>) => unknown, options: WorkOptions<T> = {}): WorkerDefinition {
    checkOptions("a worker", options, WORK_OPTIONS);
    const run = singleHandler(handler, this.parse, options.around);
    return new WorkerDefinition(this.services, workSettings({ kind: this.kind, name: this.name }, options), run);
  }

  /** Takes the arguments of `workBatch`, and defines a worker for `regent.work` without starting it. */
  batchWorker(handler: (jobs: BatchJob<T>[]) => unknown, options: BatchOptions<T> = {}): WorkerDefinition {
    checkOptions("a batch worker", options, BATCH_OPTIONS);
    const run = batchHandler(handler, this.parse, options.around);
    return new WorkerDefinition(this.services, batchSettings({ kind: this.kind, name: this.name }, options), run);
  }
}

/** The queues with one namespace. Its workers serve the queue with the highest `priority` first. */
export class Namespace<T = unknown> extends JobSource<T> {
  protected readonly kind = "namespace";
}
