import type { IncomingMessage } from "node:http";
import { Agent, request } from "node:https";
import { text } from "node:stream/consumers";

export interface Reply {
  status: number;
  contentType?: string | null;
  retryAfter?: string | null;
  text: string;
}

/** Makes one HTTP request. */
export type Transport = (url: string, init: { method: string; headers: Headers; body?: string; signal: AbortSignal }) => Promise<Reply>;

/** The default, which follows the application's settings for `fetch`, such as a proxy. */
export const fetchTransport: Transport = async (url, init) => {
  const response = await fetch(url, { ...init, redirect: "manual" });
  const { status, headers } = response;
  return { status, contentType: headers.get("content-type"), retryAfter: headers.get("retry-after"), text: await response.text() };
};

/** Trusts only these certificate authorities, for which `fetch` has no option. */
export function privateTransport(authorities: string | Uint8Array): Transport {
  const ca = Buffer.from(authorities);
  if (!ca.includes("-----BEGIN ")) throw new TypeError("ca must be the content of a PEM file, not its path");
  const agent = new Agent({ ca, keepAlive: true, timeout: 4000 });
  return async (url, { method, headers, body, signal }) => {
    if (body !== undefined) headers.set("content-length", String(Buffer.byteLength(body)));
    const response = await new Promise<IncomingMessage>((resolve, reject) => {
      request(url, { method, headers: Object.fromEntries(headers), agent, signal }, resolve)
        .on("error", reject)
        .end(body);
    });
    const { "content-type": contentType, "retry-after": retryAfter } = response.headers;
    return { status: response.statusCode ?? 0, contentType, retryAfter, text: await text(response) };
  };
}
