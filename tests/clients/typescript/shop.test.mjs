import assert from "node:assert/strict";
import { test } from "node:test";
import { run } from "./programs.mjs";
import { admin, pool } from "./scenario.mjs";

test("the shop bills an order in one trace, and reports its sales", async () => {
  await run("node dist/setup.js");
  const output = (await run("node dist/order.js ann@example.com 1999")) + (await run("node dist/worker.js --until-empty"));
  assert.match(output, /mail to ann@example.com: Receipt for order 1/);
  assert.deepEqual(output.match(/place order|process shop\.\w+/g).sort(), ["place order", "process shop.mail", "process shop.orders"]);
  assert.equal(new Set(output.match(/\b[0-9a-f]{32}\b/g)).size, 1);
  assert.deepEqual((await pool.query("SELECT paid FROM shop_orders")).rows, [{ paid: true }]);

  const { payload, partition } = await admin.request("GET", "/api/v1/timers/shop.reports/sales");
  await admin.queue("shop.reports").pushMany(Array(3).fill({ data: JSON.parse(atob(payload)), partition }));
  assert.deepEqual((await run("node dist/worker.js --until-empty")).match(/mail to.*/g), [
    "mail to owner@example.com: Sales so far: 1999 cents",
  ]);
});
