// This file is only compiled. Each library's transaction must be a Connection without a cast.
import type { PrismaClient } from "@prisma/client";
import type { NodePgDatabase } from "drizzle-orm/node-postgres";
import type { Knex } from "knex";
import type { Kysely } from "kysely" with { "resolution-mode": "import" };
import { Regent, type Job, type Queue, type WorkOptions } from "regent-client";
import { makeJob } from "regent-client/testing";
import type { Sequelize } from "sequelize";
import type { DataSource } from "typeorm";

declare const prisma: PrismaClient, drizzle: NodePgDatabase, knex: Knex, kysely: Kysely<object>, sequelize: Sequelize, typeorm: DataSource;
declare const options: WorkOptions;
const job = makeJob(1);

prisma.$transaction((tx) => job.ack(tx));
drizzle.transaction((tx) => job.ack(tx));
knex.transaction((tx) => job.ack(tx));
kysely.transaction().execute((tx) => job.ack(tx));
sequelize.transaction((tx) => job.ack(tx));
typeorm.transaction((tx) => job.ack(tx));
// @ts-expect-error A pool of Drizzle is not a transaction.
job.ack(drizzle);
new Regent().queue<number>("numbers").work(({ data }) => data.toFixed(), options);
new Regent().queue("counts").work(({ queue, failures }) => queue.repeat(failures));

// A test can build its job from these fields.
const { data, id, partition, headers, attempt, createdAt, signal, ack, ackAndPush } = job;
export const handWritten: Job<number> = { data, id, partition, headers, attempt, createdAt, signal, ack, ackAndPush };
export const anyQueue: Queue = new Regent().queue<number>("numbers");
