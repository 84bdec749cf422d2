// The real clock and timers, saved when the module loads. Under a test's fake timers, requests and workers would otherwise wait for ever.
import { performance } from "node:perf_hooks";
import timers from "node:timers";
import promises from "node:timers/promises";

export const { setTimeout, clearTimeout, setInterval, clearInterval } = timers;
export const { setTimeout: sleep, setImmediate: nextTurn } = promises;

export const clock = {
  /** Milliseconds that never go back. */
  now: performance.now.bind(performance),
};
