#!/usr/bin/env python3
"""Records one trace, and sends it to ``OTEL_EXPORTER_OTLP_TRACES_ENDPOINT``. Nothing here is specific to ayder.

The program needs ``opentelemetry-sdk`` and ``opentelemetry-exporter-otlp-proto-http``.
"""

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor

provider = TracerProvider()
provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
tracer = provider.get_tracer("shop")

with tracer.start_as_current_span("checkout"):
    for item in ("tea", "milk"):
        with tracer.start_as_current_span("reserve", attributes={"item": item}):
            pass
provider.shutdown()
