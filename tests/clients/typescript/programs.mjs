import { execFile } from "node:child_process";
import { promisify } from "node:util";

/** Runs a command, given as a text or as its words, without a shell, and returns its output. */
export async function run(command, variables = {}) {
  const [program, ...words] = Array.isArray(command) ? command : command.split(" ");
  return (await promisify(execFile)(program, words, { env: { ...process.env, ...variables }, timeout: 300_000 })).stdout;
}
