import { context, propagation, SpanKind, SpanStatusCode, trace } from "@opentelemetry/api";
import { ConsoleSpanExporter, NodeTracerProvider, SimpleSpanProcessor } from "@opentelemetry/sdk-trace-node";
import type { Around } from "regent-client";

new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(new ConsoleSpanExporter())] }).register();
export const tracer = trace.getTracer("shop");

/** Puts the current trace into a message. */
export function traceHeaders(): Record<string, string> {
  const headers = {};
  propagation.inject(context.active(), headers);
  return headers;
}

/** Continues that trace in the handler. */
export const traced: Around = (job, run) => {
  const parent = propagation.extract(context.active(), job.headers);
  return tracer.startActiveSpan(`process ${job.queue}`, { kind: SpanKind.CONSUMER }, parent, async (span) => {
    try {
      await run();
    } catch (error) {
      span.setStatus({ code: SpanStatusCode.ERROR, message: String(error) });
      throw error;
    } finally {
      span.end();
    }
  });
};
