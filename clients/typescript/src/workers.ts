// Runs workers together, with one shutdown.
import { setMaxListeners } from "node:events";
import type { Handler } from "./handler.js";
import type { Http } from "./http.js";
import { onShutdown } from "./signals.js";
import type { Settings } from "./work-options.js";
import { Worker } from "./worker.js";

/** A queue with its handler and options. Pass it to `regent.work`. */
export class WorkerDefinition {
  constructor(
    private readonly http: Http,
    private readonly settings: Settings,
    private readonly handler: Handler,
  ) {}

  /** @internal */
  get untilEmpty(): boolean {
    return this.settings.untilEmpty;
  }

  /** @internal Runs until the shared shutdown or the worker's own signal, and returns whether any job has run. */
  async run(shutdown: AbortSignal, onFatal: (error: unknown) => void): Promise<boolean> {
    const worker = new Worker(this.http, this.settings, this.handler, onFatal);
    const listeners = [shutdown, this.settings.signal].map((signal) => signal && onShutdown(() => worker.stop(), signal));
    return worker.run().finally(() => listeners.forEach((stopListening) => stopListening?.()));
  }
}

export async function runWorkers(workers: readonly WorkerDefinition[], signal?: AbortSignal): Promise<void> {
  if (!isListOfWorkers(workers)) throw new TypeError("regent.work needs a list such as [queue.worker(handler)]");
  const shutdown = new AbortController();
  const errors: unknown[] = [];
  const onFatal = (error: unknown) => {
    errors.push(error);
    shutdown.abort();
  };
  const runAll = (some: WorkerDefinition[]) => Promise.all(some.map((worker) => worker.run(shutdown.signal, onFatal)));
  // A job can push to a queue whose worker has already found it empty, so these run in rounds until none finds a job.
  const drain = async (some: WorkerDefinition[]) => {
    for (let again = true; again;) again = (await runAll(some)).includes(true) && some.length > 1;
  };
  setMaxListeners(0, shutdown.signal);
  const stopListening = onShutdown(() => shutdown.abort(), signal);
  const [finite, endless] = [workers.filter((worker) => worker.untilEmpty), workers.filter((worker) => !worker.untilEmpty)];
  await Promise.all([drain(finite), runAll(endless)]).finally(stopListening);
  if (errors.length > 0) throw errors[0];
}

function isListOfWorkers(value: unknown): boolean {
  return Array.isArray(value) && value.length > 0 && value.every((worker) => worker instanceof WorkerDefinition);
}
