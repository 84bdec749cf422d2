// This file is only compiled.
import { defineContract } from "@prisma/orm-postgres/contract-builder";
import prisma8 from "@prisma/orm-postgres/runtime";
import { Regent, type BatchJob, type Queue, type QueueOptions, type WorkEnd } from "regent-client";
import { makeJob } from "regent-client/testing";
import { z } from "zod";

const regent = new Regent();
const contract = defineContract({ requiredCapabilities: ["conn.interactiveTransactions"], models: {} });
prisma8({ contract, url: "" }).transaction((tx) => makeJob(1).ack(tx));

const Reminder = z.object({ at: z.string().transform((text) => new Date(text)), times: z.number().default(1) });
for (const reminders of [
  regent.queue("reminders", Reminder),
  regent.queue<z.output<typeof Reminder>, z.input<typeof Reminder>>("reminders", Reminder.parse),
]) {
  reminders.push({ at: "2030-01-01" });
  // @ts-expect-error A push takes the schema's input.
  reminders.push({ at: new Date(), times: 1 });
  reminders.work(({ data }) => data.at.getTime() + data.times);
}
regent.namespace("reminders", Reminder).work(({ data }) => data.at.getTime());
export const anyQueue: Queue = regent.queue("reminders", Reminder);

type Event = { type: "created"; name: string } | { type: "deleted" };
const events: Queue<Event> = regent.queue("events");
events.pushMany([{ data: { type: "created", name: "Ann" } }, { data: { type: "deleted" } }]);
events.work(({ data }) => data.type === "created" && data.name.length);

events.push({ type: "deleted" }, { id: 7, partition: 7n, key: 7, delayMs: 0 });
events.cancel(7);
events.status(7, { partition: 7 });

events.declare({ retentionSeconds: "7d", maxStoredBytes: "10GB" });
// @ts-expect-error The option is misspelled.
events.declare({ ordered: false, retrylimit: 5 });
// @ts-expect-error The option is misspelled.
export const options: QueueOptions = { retry_limit: 5 };

export const end: WorkEnd = await events.work(() => {});
// A program can ignore why the work has ended, and a test can build a job without `isLastAttempt`.
export const working: Promise<void> = events.work(() => {});
const { isLastAttempt, ...fields } = makeJob(1);
export const handWritten: BatchJob<number> = fields;
