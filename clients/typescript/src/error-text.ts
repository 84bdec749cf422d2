import { inspect } from "node:util";

const LENGTH_MAX = 2000;
const ERRORS_MAX = 8;
const SEPARATOR = "; caused by ";

/** Describes an error with its causes, in a form that the broker can store. */
export function errorText(thrown: unknown): string {
  return orUnprintable(() => textWithCauses(thrown));
}

/** Describes an error with its stack, for the log. */
export function errorDetails(thrown: unknown): string {
  return orUnprintable(() => inspect(thrown));
}

/** An error's getters are the application's code. If one throws, the job must still fail alone. */
function orUnprintable(describe: () => string): string {
  try {
    return describe();
  } catch {
    return "an error that cannot be printed";
  }
}

function textWithCauses(thrown: unknown): string {
  const errors = new Set([thrown]);
  for (const error of errors) {
    for (const cause of causesOf(error)) if (cause != null && errors.size < ERRORS_MAX) errors.add(cause);
  }
  const texts = [...new Set([...errors].map(summary))];
  const whole = texts.join(SEPARATOR);
  // Each error gets its share, because a wrapper that quotes a long query would otherwise displace the cause.
  const share = (LENGTH_MAX - SEPARATOR.length * (texts.length - 1)) / texts.length;
  const text = whole.length <= LENGTH_MAX ? whole : texts.map((one) => one.slice(0, share)).join(SEPARATOR);
  // PostgreSQL cannot store NUL or half of a surrogate pair.
  return text.replaceAll("\0", "").toWellFormed();
}

/** Under Jest, the errors of Node.js itself are not instances of the global `Error`. */
function isError(value: unknown): value is Error & Record<string, unknown> {
  return value instanceof Error || Error.isError(value);
}

/** `errors` belongs to AggregateError, `error` and `suppressed` to SuppressedError, and `original` to Sequelize. */
function causesOf(error: unknown): unknown[] {
  return isError(error) ? [error.cause, ...[error.errors, error.error, error.suppressed, error.original].flat().filter(isError)] : [];
}

function summary(error: unknown): string {
  return isError(error) ? `${error.name}: ${error.message}` : inspect(error);
}
