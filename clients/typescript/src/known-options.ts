// Refuses options that a call would otherwise drop, such as those of other job libraries.

/** The options of a call that has none. It still takes the argument, in order to refuse it. */
export type NoOptions = Record<string, never>;

/** For each option, the names that it has elsewhere, in lower case. */
const OTHER_NAMES: Record<string, string[]> = {
  id: ["jobid", "messageid", "taskid", "transactionid", "idempotencykey", "deduplicationid", "singletonkey"],
  key: ["jobkey", "timerkey"],
  partition: ["group", "groupid", "messagegroupid"],
  delayMs: ["startafter", "countdown"],
  runAt: ["at", "eta", "deliverat", "scheduledat"],
  connection: ["db", "tx", "trx", "transaction", "client", "session", "sql"],
  data: ["payload", "body"],
  timeZone: ["tz"],
  url: ["host", "port", "baseurl", "endpoint", "connection"],
  group: ["consumergroup"],
  where: ["filter", "filters", "match", "subjects"],
  size: ["batch", "batchsize"],
  signal: ["stop", "abortsignal"],
  retryLimit: ["attempts", "maxattempts", "retries", "maxretries"],
  retryBackoff: ["backoff"],
  maxConcurrency: ["concurrency"],
  retentionSeconds: ["ttl"],
  completedRetentionSeconds: ["removeoncomplete", "deleteafterseconds"],
  maxStoredBytes: ["maxsize"],
  wholePartition: ["partition"],
};
/** A shorter common beginning, such as `max`, says nothing about what was meant. */
const PREFIX_MIN = 4;

/** Throws unless `options` is an object with only `known` names. An option whose value is undefined counts as absent. */
export function checkOptions(call: string, options: unknown, known: readonly string[]): void {
  // A Date, a Map or a signal has no names to refuse, and would pass for empty options.
  const tag = Object.prototype.toString.call(options);
  if (tag !== "[object Object]" && tag !== "[object Module]") {
    throw new TypeError(`the options of ${call} must be an object, not ${tag.slice("[object ".length, -1)}; ${accepted(known)}`);
  }
  const given = options as Record<string, unknown>;
  for (const name in given) {
    if (known.includes(name) || given[name] === undefined) continue;
    const meant = probablyMeant(name, known);
    throw new TypeError(`${call} has no option "${name}"${meant ? ` (did you mean "${meant}"?)` : ""}; ${accepted(known)}`);
  }
}

function accepted(known: readonly string[]): string {
  return `it takes ${known.join(", ") || "none"}`;
}

function probablyMeant(name: string, known: readonly string[]): string | undefined {
  const written = name.toLowerCase().replaceAll(/[_-]/g, "");
  const synonym = known.find((option) => option.toLowerCase() === written || OTHER_NAMES[option]?.includes(written));
  const [closest] = known.toSorted((a, b) => commonPrefix(b, written) - commonPrefix(a, written) || a.length - b.length);
  return synonym ?? (closest && commonPrefix(closest, written) >= PREFIX_MIN ? closest : undefined);
}

function commonPrefix(option: string, written: string): number {
  const difference = option.toLowerCase().split("").findIndex((letter, at) => letter !== written[at]);
  return difference < 0 ? option.length : difference;
}
