// A payload of bytes travels as a JSON string in base64, on a message with a header that says so.
import { types } from "node:util";

export const ENCODING_HEADER = "payload-encoding";

interface Content {
  payload: unknown;
  headers?: Record<string, string>;
}

/** Returns the payload and the headers as they are sent. */
export function wrapBytes(payload: unknown, headers: Content["headers"]): Content {
  if (headers && Object.keys(headers).some((name) => name.toLowerCase() === ENCODING_HEADER)) {
    throw new TypeError(`the client sets the header ${ENCODING_HEADER} itself; to send bytes, push a Uint8Array`);
  }
  if (!types.isUint8Array(payload)) return { payload, headers };
  const text = Buffer.from(payload.buffer, payload.byteOffset, payload.length).toString("base64");
  return { payload: text, headers: { ...headers, [ENCODING_HEADER]: "base64" } };
}

/** Returns a received payload as it was pushed. Bytes become a Buffer, which is also a Uint8Array. */
export function unwrapBytes(payload: unknown, headers: Content["headers"]): unknown {
  const encoding = headers?.[ENCODING_HEADER];
  if (encoding === undefined) return payload;
  if (encoding !== "base64") throw new TypeError(`the header ${ENCODING_HEADER} must be base64, not "${encoding}"`);
  try {
    // `Buffer.from` would skip invalid characters.
    return Buffer.from(Uint8Array.fromBase64(payload as string, { lastChunkHandling: "strict" }).buffer);
  } catch (cause) {
    throw new TypeError(`the payload is not a string in base64, although its header ${ENCODING_HEADER} says so`, { cause });
  }
}
