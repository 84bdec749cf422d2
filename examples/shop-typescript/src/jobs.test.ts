// These tests need neither a broker nor a database.
import assert from "node:assert/strict";
import { test } from "node:test";
import { DeadLetter } from "regent-client";
import { capturePushes, makeJob } from "regent-client/testing";
import { send } from "./jobs.js";
import { regent } from "./queues.js";

test("a receipt schedules its follow-up", async (t) => {
  const { pushed, restore } = capturePushes(regent);
  t.after(restore);
  await send(makeJob({ to: "ann@example.com", subject: "Receipt", followUp: "Happy?" }));
  assert.deepEqual(
    pushed.map(({ key, data }) => ({ key, data })),
    [{ key: "follow-up/ann@example.com", data: { to: "ann@example.com", subject: "Happy?" } }],
  );
});

test("an invalid address is not retried", async () => {
  await assert.rejects(send(makeJob({ to: "ann", subject: "Receipt" })), DeadLetter);
});
