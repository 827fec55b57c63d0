"""Declares the labelled metrics whose series a component supplies at each scrape (``Metrics.supply_series``)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

Series = Mapping[tuple[str, ...], float]
"""A metric's values by label values."""


class LabelledMetric(NamedTuple):
    """A counter or gauge with labels. The exported name of a counter ends in ``_total``."""

    help: str
    labels: tuple[str, ...]
    is_counter: bool = True


LABELLED: Final = {
    "ayder_background_failures": LabelledMetric("Unexpected exceptions in background work that the node survived", ("task",)),
    "ayder_group_lag_seconds": LabelledMetric(
        "Age of the oldest record that a group has not processed", ("group", "topic"), is_counter=False
    ),
    "ayder_group_removed_records": LabelledMetric("Records deleted before a group had committed them", ("group", "topic")),
    "ayder_webhook_events": LabelledMetric("Events accepted by inbound webhooks", ("hook", "result")),
    "ayder_webhook_rejections": LabelledMetric("Requests to inbound webhooks that got an error", ("hook", "reason")),
    "ayder_webhook_deliveries": LabelledMetric("Requests of outbound webhooks", ("topic", "group", "result")),
    "ayder_webhook_failing": LabelledMetric(
        "1 while an outbound webhook cannot deliver (leader only)", ("topic", "group"), is_counter=False
    ),
}
