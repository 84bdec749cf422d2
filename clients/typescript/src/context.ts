import type { Http } from "./http.js";
import type { Settings } from "./work-options.js";

/** What the parts of a worker share. */
export interface WorkerContext {
  readonly http: Http;
  readonly settings: Settings;
  /** Aborted when the worker has ended. */
  readonly closed: AbortSignal;
  readonly stopping: boolean;
  /** Logs an outage, and stops the worker for any other error. */
  report(error: unknown): void;
  /** Tells the worker that what it waits for may have happened. */
  wake(): void;
}
