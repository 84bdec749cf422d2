export { Regent } from "./client.js";
export type { Duration, PushOptions, Queue, QueueOptions, ScheduleOptions } from "./client.js";
export * from "./errors.js";
export type { ClientOptions } from "./http.js";
export type { Job } from "./job.js";
export type { Message, MessageOptions, PushResult } from "./message.js";
export type { Connection } from "./sql.js";
export type { WorkOptions } from "./worker.js";
