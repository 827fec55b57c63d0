"""``ayder kv usage``: show what takes the space of the KV store."""

from __future__ import annotations

from collections import Counter
from typing import Any

from ayder.cli.output.progress import amount, bytes_text
from ayder.cli.remote.listing import print_json, print_table
from ayder.cli.remote.session import Node
from ayder.cli.runner import Options


def run(options: Options) -> None:
    usage = _measure(Node(options))
    if options.output == "json":
        print_json([usage])
        return
    used_bytes = usage["used_bytes"]
    map_bytes = usage["map_bytes"]
    print(
        f"{bytes_text(used_bytes)} of {bytes_text(map_bytes)} used ({used_bytes / map_bytes:.0%}), including partly empty pages"
    )
    if budget_bytes := usage["idempotency_budget_bytes"]:
        print(f"The budget for idempotency keys is {bytes_text(budget_bytes)}")
    print()
    parts = Counter(usage["parts"]).most_common()
    print_table(("DATA", "SIZE"), [(part.replace("_", " "), bytes_text(size)) for part, size in parts if size])
    print()
    rows = [(row["namespace"], amount(row["keys"]), bytes_text(row["bytes"])) for row in usage["namespaces"]]
    print_table(("NAMESPACE", "KEYS", "SIZE"), rows)


def _measure(node: Node) -> dict[str, Any]:
    """Return the store's totals and its namespaces, largest first. A namespace can span several pages."""
    keys: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    after = None
    while True:
        page = node.get("kv", usage=1, limit=1000, after=after)
        for row in page["sizes"]:
            keys[row["namespace"]] += row["keys"]
            sizes[row["namespace"]] += row["bytes"]
        after = page["next_after"]
        if after is None:
            break
    while page["store"]["parts"] is None:  # after a start, each request counts some more of the internal data
        page = node.get("kv", usage=1, limit=1)
    namespaces = [{"namespace": name, "keys": keys[name], "bytes": size} for name, size in sizes.most_common() if size]
    return {**page["store"], "namespaces": namespaces}
