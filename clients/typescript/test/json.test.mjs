import assert from "node:assert/strict";
import { test } from "node:test";
import { decode, encode } from "../dist/json.js";

test("only a value that needs it is encoded with a replacer", (t) => {
  const stringify = t.mock.method(JSON, "stringify");
  assert.equal(encode([{ a: [1.5, "b", null, true], c: undefined }]), '[{"a":[1.5,"b",null,true]}]');
  assert.equal(encode([{ a: { toJSON: () => 2n ** 63n } }]), '[{"a":9223372036854775808}]');
  assert.deepEqual(stringify.mock.calls.map((call) => call.arguments.length), [1, 2]);
});

test("a value that would be lost is refused at any depth", () => {
  const circle = {};
  circle.next = circle;
  for (const value of [NaN, Array(1), () => {}, new Map(), new Date(NaN), Math, circle]) {
    for (const depth of [1, 40]) assert.throws(() => encode(Array(depth).fill().reduce((inner) => ({ inner }), value)), TypeError);
  }
});

test("a long integer is found wherever a number can begin", () => {
  const long = 12345678901234567891n;
  const texts = [`${long}`, `-${long}`, `[${long}]`, `["a${long}",-${long}]`, `{"a":\n${long}}`];
  assert.deepEqual(texts.map(decode), [long, -long, [long], [`a${long}`, -long], { a: long }]);
});
