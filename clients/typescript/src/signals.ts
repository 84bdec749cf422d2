const SIGNALS = ["SIGINT", "SIGTERM"] as const;
/** All workers share one listener, because Node.js warns about more than ten. */
const stops = new Set<() => void>();

function stopAll(): void {
  for (const stop of stops) stop();
}

/** Calls `stop` when `signal` aborts or, without one, on SIGINT and SIGTERM. Returns a function that stops listening. */
export function onShutdown(stop: () => void, signal?: AbortSignal): () => void {
  if (signal) {
    if (signal.aborted) stop();
    signal.addEventListener("abort", stop);
    return () => signal.removeEventListener("abort", stop);
  }
  if (stops.size === 0) for (const name of SIGNALS) process.on(name, stopAll);
  stops.add(stop);
  return () => {
    stops.delete(stop);
    if (stops.size === 0) for (const name of SIGNALS) process.off(name, stopAll);
  };
}
