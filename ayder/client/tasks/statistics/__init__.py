"""Counts and durations for each task, which workers keep in the KV namespace ``{application}.statistics``.

``stored.py`` defines and reads the keys. A worker counts in memory (``recorder.py``), and a thread stores that (``writer.py``).
"""

from ayder.client.tasks.statistics.recorder import Recorder
from ayder.client.tasks.statistics.stored import read_statistics

__all__ = ["Recorder", "read_statistics"]
