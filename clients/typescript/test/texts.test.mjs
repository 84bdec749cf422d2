import assert from "node:assert/strict";
import { test } from "node:test";
import { errorText } from "../dist/error-text.js";
import { decode, encode } from "../dist/json.js";

test("numbers keep their value and type, and digits in strings stay text", () => {
  const numbers = [2n ** 53n + 1n, 1234567890123456800n, -(2n ** 63n), 2 ** 53 - 1, 2 ** 60, -1e300, 0.1 + 0.2, 1234567890123456.5];
  const strings = ['":12345678901234567890', "\\", " 12345678901234567890", '\\"', "$1"];
  for (const value of [...numbers, ...strings, { strings, numbers, "12345678901234567890": null }])
    assert.deepEqual(decode(encode(value)), value);
});

test("a large integer that a number holds and prints exactly arrives as a number", () => {
  assert.deepEqual(decode("[1000000000000000000,9007199254740992]"), [1e18, 2 ** 53]);
  assert.equal(decode(`1${"0".repeat(400)}`), 10n ** 400n);
});

test("a member named __proto__ stays data", () => {
  assert.deepEqual(Object.entries(decode('{"__proto__":12345678901234567890}')), [["__proto__", 12345678901234567890n]]);
});

test("toJSON, class instances and undefined members work as in JSON.stringify", () => {
  const value = {
    at: new Date(0),
    url: new URL("http://127.0.0.1"),
    none: undefined,
    order: new (class {
      total = 1;
      describe = () => `${this.total}`;
    })(),
  };
  assert.equal(encode(value), JSON.stringify(value));
});

test("a long wrapper does not displace its cause, and a cycle ends", () => {
  const cause = new RangeError("the reason");
  cause.cause = new Error("x".repeat(9000), { cause });
  assert.match(errorText(cause.cause), /^Error: x{900,1900}; caused by RangeError: the reason$/);
});
