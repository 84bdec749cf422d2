import { drizzle } from "drizzle-orm/node-postgres";
import { boolean, integer, pgTable, serial, text } from "drizzle-orm/pg-core";

// This must be the broker's database, so that jobs can commit with the shop's rows.
export const db = drizzle({ connection: { connectionString: process.env.DATABASE_URL, allowExitOnIdle: true } });

export const orderTable = pgTable("shop_orders", {
  id: serial().primaryKey(),
  email: text().notNull(),
  cents: integer().notNull(),
  paid: boolean().notNull().default(false),
});

export const salesTable = pgTable("shop_sales", { id: integer().primaryKey(), cents: integer().notNull() });

export type Order = typeof orderTable.$inferSelect;
