"""A node with Avro topics in the encoding ``json``, which only a cluster below feature level 9 could create."""

import sys

_SOURCE = """
import runpy
from ayder.http.handlers import topics

kind_of_json = topics._kind_of_json
topics._kind_of_json = lambda context, topic: "json" if topic in {names!r} else kind_of_json(context, topic)
runpy.run_module("ayder", run_name="__main__")
"""


def command_with_undecided_topics(*names):
    """Return a command for ``Server.start``, whose node gives these topics the encoding ``json`` by default."""
    return [sys.executable, "-c", _SOURCE.format(names=names)]
