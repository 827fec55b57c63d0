"""Builds, prints, saves and compares benchmark results. Every workload has the same fields."""

from __future__ import annotations

import json
from typing import Any, Final

from ayder.cli.bench.load import Load
from ayder.cli.exit_codes import UsageError
from ayder.cli.output.progress import amount, bytes_text
from ayder.cli.parsing.files import read_json
from ayder.cli.remote.listing import table

_SHARES: Final = (0.5, 0.9, 0.99, 0.999, 1.0)
_CURVE: Final = (0.0, 0.25, 0.5, 0.75, 0.9, 0.95, 0.975, 0.99, 0.995, 0.9975, 0.999, 0.9995, 0.9999, 0.99999, 1.0)
VERSION: Final = 1


def result_of(kind: str, settings: dict[str, Any], load: Load, size: int, checked: dict[str, int]) -> dict[str, Any]:
    """Return the result of a benchmark run.

    ``size`` is the value size in bytes, and ``checked`` holds the verification counts.
    """
    return {
        "ayder_bench": VERSION,
        "kind": kind,
        "settings": settings,
        "seconds": round(load.seconds, 3),
        "requests": sum(load.statuses.values()),
        "failed": {
            str(status or "broken"): number for status, number in sorted(load.statuses.items()) if not 200 <= status < 300
        },
        "own_processors": round(load.cpu_s / load.seconds, 3),
        "records": load.records,
        "records_per_s": round(load.records / load.seconds),
        "bytes_per_s": round(load.records * size / load.seconds),
        "latency_ms": {
            **{_name(share): _ms(load.latencies.at(share)) for share in _SHARES},
            "mean": _ms(load.latencies.total_s / max(1, load.latencies.count)),
        },
        "curve": [[share, _ms(load.latencies.at(share))] for share in _CURVE],
        "records_by_second": load.per_second,
        "checked": checked,
    }


def _name(share: float) -> str:
    return "max" if share == 1 else f"p{share * 100:g}"


def _ms(seconds: float) -> float:
    return round(seconds * 1000, 3)


def lines_of(result: dict[str, Any]) -> list[str]:
    unit = "requests" if result["kind"] == "kv" else "records"
    latency = " · ".join(f"{name} {value:g} ms" for name, value in result["latency_ms"].items() if name != "mean")
    rate = f"{amount(result['records_per_s'])} {unit}/s · {bytes_text(result['bytes_per_s'])}/s"
    lines = [
        f"{result['kind']}: {rate} · {amount(result['records'])} {unit} in {result['seconds']:.1f} s",
        f"latency: {latency}",
        f"the load generator used {100 * result['own_processors']:.0f} % of a CPU",
    ]
    if result["failed"]:
        lines.append(f"failed: {', '.join(f'{amount(number)} × {status}' for status, number in result['failed'].items())}")
    return [*lines, f"checked: {', '.join(f'{amount(number)} {what}' for what, number in result['checked'].items())}"]


def save(result: dict[str, Any], path: str) -> None:
    """Write the result as JSON, one field per line."""
    text = ",\n".join(f" {json.dumps(name)}: {json.dumps(value)}" for name, value in result.items())
    write_file(path, f"{{\n{text}\n}}\n")


def write_file(path: str, text: str) -> None:
    """Write a text file, or raise ``UsageError``."""
    try:
        with open(path, "w", encoding="utf-8") as file:
            file.write(text)
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}") from None


def read_result(path: str) -> dict[str, Any]:
    result = read_json(path)
    if not isinstance(result, dict) or result.get("ayder_bench") != VERSION:
        raise UsageError(f"{path} is not a result saved by `ayder bench --save`")
    return result


def comparison(before: dict[str, Any], after: dict[str, Any]) -> list[str]:
    """Format two benchmark results side by side with the ratio of each figure, followed by the settings that differ."""
    pairs = [("records/s", before["records_per_s"], after["records_per_s"])]
    pairs += [(f"{name} ms", value, after["latency_ms"][name]) for name, value in before["latency_ms"].items()]
    rows = [(name, f"{first:,g}", f"{second:,g}", f"{second / first:.2f} ×" if first else None) for name, first, second in pairs]
    old, new = ({"kind": result["kind"], **result["settings"]} for result in (before, after))
    different = [name for name in old | new if old.get(name) != new.get(name)]
    notes = [f"{name}: {_setting(old.get(name))} and {_setting(new.get(name))}" for name in different]
    return [*table(("", "first", "second", ""), rows), *notes]


def _setting(value: Any) -> str:
    if value is None:
        return "none"
    return f"{value:g}" if isinstance(value, float) else str(value)
