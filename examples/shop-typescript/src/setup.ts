// Creates the tables, the queues and the repeating job. It is safe to run at every deployment.
import { db } from "./database.js";
import { mail, orders, reports } from "./queues.js";

await db.execute(`
  CREATE TABLE IF NOT EXISTS shop_orders (id serial PRIMARY KEY, email text NOT NULL, cents int NOT NULL, paid bool NOT NULL DEFAULT false);
  CREATE TABLE IF NOT EXISTS shop_sales (id int PRIMARY KEY, cents int NOT NULL)`);
await orders.declare({ ordered: true });
await mail.declare({ ordered: false });
await reports.schedule("sales", "0 6 * * *", { to: "owner@example.com" }, { partition: "sales" });
