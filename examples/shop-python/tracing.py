"""One trace runs from an order to its receipt."""

from contextlib import AbstractContextManager
from typing import Any

from opentelemetry import propagate, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor
from regent_client import Job

provider = TracerProvider()
exporter = ConsoleSpanExporter(formatter=lambda span: f"trace {span.context.trace_id:032x}: {span.name}\n")
provider.add_span_processor(SimpleSpanProcessor(exporter))
tracer = provider.get_tracer("shop")


def trace_headers() -> dict[str, str]:
    headers: dict[str, str] = {}
    propagate.inject(headers)
    return headers


def traced(job: Job[Any]) -> AbstractContextManager[trace.Span]:
    return tracer.start_as_current_span(f"process {job.queue}", propagate.extract(job.headers), trace.SpanKind.CONSUMER)
