// The real clock and timers, saved when the module loads. Under a test's fake timers, requests and workers would otherwise wait for ever.
import { performance } from "node:perf_hooks";
import process from "node:process";
import timers from "node:timers";
import promises from "node:timers/promises";

export const { setTimeout, clearTimeout, setInterval, clearInterval } = timers;
export const { setTimeout: sleep, setImmediate: nextTurn } = promises;
/** If it is called from a microtask, its callback runs once no microtask is left, and before any further I/O. */
export const afterMicrotasks = process.nextTick.bind(process);

export const clock = {
  /** Milliseconds that never go back. */
  now: performance.now.bind(performance),
};
