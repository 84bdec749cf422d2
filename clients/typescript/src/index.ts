export { Regent } from "./client.js";
export type { ClientOptions } from "./client.js";
export type { Connection } from "./connection.js";
export * from "./errors.js";
export type { BatchJob, DeliveredJob, Job } from "./job.js";
export type { Message, MessageOptions, PushResult } from "./message.js";
export type { Duration, PushOptions, Queue, QueueOptions, ScheduleOptions } from "./queue.js";
export type { Around, BatchOptions, WorkOptions } from "./work-options.js";
export type { WorkerDefinition } from "./workers.js";
