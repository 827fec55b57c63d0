"""Threads share ``Nodes`` without a lock."""

import itertools
import sys

import pytest

from ayder.client.requests.nodes import Nodes


@pytest.mark.sampled
@pytest.mark.parametrize("switch_at", range(10))
def test_a_node_is_chosen_even_if_another_thread_backs_off_meanwhile(switch_at):
    nodes = Nodes(["http://a:1", "http://b:1"], lambda: 0)
    steps = itertools.count()

    def back_off(seconds):
        for node in nodes.given:
            nodes.back_off(node, 0, seconds)

    def before_each_line(*_):
        if next(steps) == switch_at:
            back_off(2)
        return before_each_line

    back_off(1)
    previous = sys.gettrace()
    sys.settrace(before_each_line)
    try:
        chosen = nodes.choose(0)
    finally:
        sys.settrace(previous)
    assert chosen in [("http://a:1", 1), ("http://a:1", 2)]
