"""Simulate a partition whose records are never in memory."""

from ayder.broker.queues.coordinator import QueueCoordinator
from ayder.broker.queues.selection.page_source import CacheMiss, PageSource


def keep_on_disk(client, monkeypatch, number):
    """Make every delivery from a partition need a disk read."""
    cold, page = client.node.broker.topic("t").partitions[number], PageSource.page

    def page_if_loaded(source, partition, *bounds):
        if partition is cold and source.loaded is None:
            raise CacheMiss(partition, *bounds)
        return page(source, partition, *bounds)

    async def load_page(coordinator, dispatcher):
        with monkeypatch.context() as patch:
            patch.setattr(type(client.node.fetcher), "from_memory", lambda *_: None)
            await load(coordinator, dispatcher)

    load = QueueCoordinator._load_page
    monkeypatch.setattr(PageSource, "page", page_if_loaded)
    monkeypatch.setattr(QueueCoordinator, "_load_page", load_page)
