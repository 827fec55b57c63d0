"""Read and parse a node's metrics."""

from prometheus_client.parser import text_string_to_metric_families

from tests.support.in_process import Client

Series = dict[str, dict[tuple[tuple[str, str], ...], float]]


def parse(text: bytes) -> Series:
    found: Series = {}
    for family in text_string_to_metric_families(text.decode()):
        for sample in family.samples:
            found.setdefault(sample.name, {})[tuple(sorted(sample.labels.items()))] = sample.value
    return found


async def scrape(client: Client, path: str = "/metrics") -> Series:
    reply = await client.call("GET", path, ok=200)
    return parse(reply.body)


def only(series: Series, name: str, **labels: str) -> float:
    return series[name][tuple(sorted(labels.items()))]
