export interface Logger {
  warn(message: string): void;
  /** Receives a job's last failure, or the fourth if it has no retry limit, with the error's stack. Default: `warn`. */
  error?(message: string): void;
  /** Receives each queue that a worker for a namespace starts to serve. */
  info?(message: string): void;
}

/** It leaves standard output to the application. */
export const STANDARD_ERROR: Logger = {
  warn: (message) => console.warn(message),
  error: (message) => console.error(message),
  info: (message) => console.warn(message),
};

/** A warning can name a queue, of which there can be any number. */
const DISTINCT_WARNINGS_MAX = 1000;

export class Log {
  readonly #seen = new Set<string>();

  constructor(private readonly logger: Logger) {}

  info(message: string): void {
    if (typeof this.logger.info === "function") this.#write("info", message);
  }

  warn(message: string): void {
    this.#write("warn", message);
  }

  error(message: string): void {
    this.#write("error", message);
  }

  warnOnce(message: string): void {
    if (this.#seen.has(message) || this.#seen.size >= DISTINCT_WARNINGS_MAX) return;
    this.#seen.add(message);
    this.warn(message);
  }

  #write(level: keyof Logger, message: string): void {
    try {
      if (typeof this.logger[level] === "function") this.logger[level](`regent: ${message}`);
      else this.logger.warn(`regent: ${message}`);
    } catch {
      // A broken logger must not keep a job from being acknowledged.
      STANDARD_ERROR[level]?.(`regent: ${message}`);
    }
  }
}
