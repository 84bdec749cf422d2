// A payload of bytes travels as a JSON string in base64, on a message with a header that says so.
import { types } from "node:util";

const ENCODING_HEADER = "payload-encoding";

interface Content {
  payload: unknown;
  headers?: Record<string, string>;
}

/** The name under which a message has that header. It keeps the capitals that another producer gave it. */
export function encodingHeaderIn(headers: Content["headers"]): string | undefined {
  return headers && Object.keys(headers).find((name) => name.toLowerCase() === ENCODING_HEADER);
}

/** Returns the payload and the headers as they are sent. */
export function wrapBytes(payload: unknown, headers: Content["headers"]): Content {
  if (encodingHeaderIn(headers)) {
    throw new TypeError(`the client sets the header ${ENCODING_HEADER} itself; to send bytes, push a Uint8Array`);
  }
  if (!types.isUint8Array(payload)) return { payload, headers };
  const text = Buffer.from(payload.buffer, payload.byteOffset, payload.length).toString("base64");
  return { payload: text, headers: { ...headers, [ENCODING_HEADER]: "base64" } };
}

/** Returns a received payload as it was pushed. Bytes become a Buffer, which is also a Uint8Array. */
export function unwrapBytes(payload: unknown, headers: Content["headers"]): unknown {
  const name = encodingHeaderIn(headers);
  if (!name) return payload;
  const encoding = headers?.[name];
  if (encoding !== "base64") throw new TypeError(`the header ${ENCODING_HEADER} must be base64, not "${encoding}"`);
  // `Buffer.from` skips invalid characters, so the text is compared afterwards. The copy shares no memory with other buffers.
  const bytes = Buffer.from(typeof payload === "string" ? payload : "", "base64");
  if (bytes.toString("base64") === payload) return Buffer.from(new Uint8Array(bytes).buffer);
  throw new TypeError(`the payload is not a string in base64, although its header ${ENCODING_HEADER} says so`);
}
