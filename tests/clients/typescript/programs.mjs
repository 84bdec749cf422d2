import { execFile } from "node:child_process";
import { promisify } from "node:util";

/** Runs a command without a shell, and returns its output. */
export async function run(command, variables = {}) {
  const [program, ...words] = command.split(" ");
  return (await promisify(execFile)(program, words, { env: { ...process.env, ...variables }, timeout: 300_000 })).stdout;
}
