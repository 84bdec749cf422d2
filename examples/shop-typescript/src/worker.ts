// Runs the shop's jobs until SIGINT or SIGTERM. With --until-empty, it ends when none is left.
import { bill, recordSales, report, send } from "./jobs.js";
import { mail, orders, regent, reports } from "./queues.js";
import { traced } from "./tracing.js";

const untilEmpty = process.argv.includes("--until-empty");
await regent.work([
  orders.worker(bill, { group: "billing", start: "all", concurrency: 5, around: traced, untilEmpty }),
  orders.batchWorker(recordSales, { group: "sales", start: "all", size: 500, waitMs: 1000, untilEmpty }),
  mail.worker(send, { concurrency: 10, timeoutSeconds: 60, around: traced, untilEmpty }),
  reports.worker(report, { group: "reports", newestOnly: true, around: traced, untilEmpty }),
]);
