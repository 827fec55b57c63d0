"""Random changes to the table ``customers``, as Debezium sends them with the settings of the guide to change data capture."""

from __future__ import annotations

import random

REGIONS = ["eu", "eu", "us", None]


class Customers:
    """The source table. Its methods change it, and return the events that Debezium would send."""

    def __init__(self, draw: random.Random, size: int) -> None:
        self.rows = {}
        self._draw = draw
        self._size = size
        self._versions = 0

    @property
    def european(self):
        """The rows that the guide's query must keep, by record key."""
        return {str(row["id"]): {"id": row["id"], "name": row["name"]} for row in self.rows.values() if row["region"] == "eu"}

    def change(self):
        number = self._number()
        kind = self._draw.choice(["update", "update", "delete", "update and delete", "change the key"])
        if number not in self.rows or kind == "update":
            return [self.write(number)]
        if kind == "update and delete":  # this leaves a row behind if the two change places
            return [self.write(number), self.delete(number)]
        if kind == "change the key" and (other := self._number()) not in self.rows:
            return [self.delete(number), self.write(other)]
        return [self.delete(number)]

    def _number(self):
        is_busy = self._draw.random() < 0.3
        return self._draw.randrange(3 if is_busy else self._size)

    def write(self, number, region=...):
        self._versions += 1
        region = self._draw.choice(REGIONS) if region is ... else region
        self.rows[number] = {"id": number, "name": f"Zoë {self._versions}", "region": region, "note": "private"}
        return {**self.rows[number], "__deleted": "false"}

    def delete(self, number):
        return {**self.rows.pop(number), "__deleted": "true"}
