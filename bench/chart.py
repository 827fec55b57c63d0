"""Draws the chart of latency against the request rate."""

from __future__ import annotations

import math
from typing import NamedTuple


class Point(NamedTuple):
    rate: int
    p50_ms: float
    p99_ms: float
    leader_us: float
    follower_us: float


def chart(series: dict[str, list[Point]]) -> str:
    """Return an SVG image of p50 and p99, on a logarithmic axis, against the request rate."""
    points = [point for line in series.values() for point in line]
    max_rate, decades = max(point.rate for point in points), math.ceil(math.log10(max(11, *(point.p99_ms for point in points))))
    lowest = min(0, math.floor(math.log10(min(point.p50_ms for point in points))))

    def x(rate: float) -> int:
        return round(70 + 600 * rate / max_rate)

    def y(ms: float) -> int:
        return round(330 - 260 * (math.log10(ms) - lowest) / (decades - lowest))

    parts = [
        '<rect width="720" height="380" fill="white"/>',
        '<text x="370" y="370" text-anchor="middle">Requests per second</text>',
    ]
    for ms in (10**decade for decade in range(lowest, decades + 1)):
        parts.append(f'<path d="M70 {y(ms)}H670" stroke="#ddd"/><text x="62" y="{y(ms) + 4}" text-anchor="end">{ms:,} ms</text>')
    for rate in range(0, max_rate + 1, 10_000 if max_rate > 20_000 else 2000):
        parts.append(f'<text x="{x(rate)}" y="348" text-anchor="middle">{rate:,}</text>')
    for row, ((name, line), colour) in enumerate(zip(series.items(), ("#d9480f", "#1b6ac9"), strict=False)):
        parts.append(f'<text x="70" y="{24 + 18 * row}" fill="{colour}">{name}: p50 (solid) and p99 (dashed)</text>')
        for field, dashes in (("p50_ms", "none"), ("p99_ms", "6 4")):
            corners = [(x(point.rate), y(getattr(point, field))) for point in line]
            path = " ".join(f"{left},{top}" for left, top in corners)
            parts.append(
                f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2" stroke-dasharray="{dashes}"/>'
            )
            parts += [f'<circle cx="{left}" cy="{top}" r="3" fill="{colour}"/>' for left, top in corners]
    head = '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 720 380" font-family="sans-serif" font-size="13">'
    return "\n".join((head, *parts, "</svg>\n"))
