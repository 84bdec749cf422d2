// Runs workers together, with one shutdown.
import { setMaxListeners } from "node:events";
import type { Services } from "./context.js";
import { Drain } from "./drain.js";
import type { Handler } from "./handler.js";
import { onShutdown } from "./signals.js";
import type { Settings } from "./work-options.js";
import { Worker } from "./worker.js";

/**
 * Why `work` ended: `untilEmpty` found no unfinished job, or only jobs that cannot run now, SIGINT or SIGTERM arrived, or the option
 * `signal` was aborted.
 */
export type WorkEnd = "empty" | "pending" | "signal" | "stopped";

/** Resolves with a `WorkEnd`. With that as its type, programs that use it as a `Promise<void>` would no longer compile. */
// eslint-disable-next-line @typescript-eslint/no-explicit-any
export type Working = Promise<any>;

/** A queue with its handler and options. Pass it to `regent.work`. */
export class WorkerDefinition {
  constructor(
    private readonly services: Services,
    private readonly settings: Settings,
    private readonly handler: Handler,
  ) {}

  /** @internal Runs until the shared shutdown or the worker's own signal, and returns whether it ended at an empty queue instead. */
  async run(shutdown: AbortSignal, drain: Drain, onFatal: (error: unknown) => void): Promise<boolean> {
    const worker = new Worker(this.services, this.settings, this.handler, this.settings.untilEmpty ? drain : undefined, onFatal);
    const listeners = [shutdown, this.settings.signal].map((signal) => signal && onShutdown(() => worker.stop(), signal));
    return worker.run().finally(() => listeners.forEach((stopListening) => stopListening?.()));
  }
}

export async function runWorkers(workers: readonly WorkerDefinition[], signal?: AbortSignal): Promise<WorkEnd> {
  if (!isListOfWorkers(workers)) throw new TypeError("regent.work needs a list such as [queue.worker(handler)]");
  const [shutdown, drain] = [new AbortController(), new Drain()];
  const errors: unknown[] = [];
  const onFatal = (error: unknown) => {
    errors.push(error);
    shutdown.abort();
  };
  setMaxListeners(0, shutdown.signal);
  const stopListening = onShutdown(() => shutdown.abort(), signal);
  const emptied = await Promise.all(workers.map((worker) => worker.run(shutdown.signal, drain, onFatal))).finally(stopListening);
  if (errors.length > 0) throw errors[0];
  if (emptied.every(Boolean)) return drain.hasPending ? "pending" : "empty";
  return shutdown.signal.aborted && !signal ? "signal" : "stopped";
}

function isListOfWorkers(value: unknown): boolean {
  return Array.isArray(value) && value.length > 0 && value.every((worker) => worker instanceof WorkerDefinition);
}
