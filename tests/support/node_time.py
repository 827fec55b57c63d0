"""A pytest plug-in that moves a test to virtual time as soon as it starts a node in this process.

From then on, Trio's clock is a ``VirtualTime``, and the clocks for request deadlines and log time follow it. There are two
exceptions:

* A test that chose a clock of its own, such as ``mock_clock``, keeps it. Deadlines and log time then stay real.
* A test marked ``real_time("reason")`` keeps the system's clocks. It needs them if it waits for another process or for a thread
  of its own, because virtual time would skip that wait. A node outside the main thread, or on a ``MockClock`` with a rate,
  requires this mark.

``time.time``, ``time.monotonic`` and ``time.perf_counter`` are never replaced.
"""

import contextlib
import sys
import threading
import time

import pytest
import trio
import trio.testing
from trio._core._run import SystemClock

from ayder.broker.broker import Broker
from ayder.node import node
from ayder.runtime import clocks
from tests.support.virtual_time import VirtualTime


class NodeTime:
    """Decides which clocks the nodes of the current test read."""

    def __init__(self, patch):
        self.virtual = VirtualTime(patch)
        self.may_switch = False
        self._real_ns = {"monotonic": time.monotonic_ns, "boot": clocks.boot_clock_ns, "wall": time.time_ns}
        self._started_ns = None
        """What each system clock showed when the test moved to virtual time, or ``None`` if it has not."""
        _replace(patch, time, "monotonic_ns", lambda: self._read_ns("monotonic"))
        _replace(patch, clocks, "boot_clock_ns", lambda: self._read_ns("boot"))
        _replace(patch, clocks, "wall_clock_ms", lambda: self._read_ns("wall") // 1_000_000)
        patch.setitem(Broker.__init__.__kwdefaults__, "clock_ns", time.monotonic_ns)
        open_node = node.open_node

        def open_node_in_virtual_time(config):
            self._before_node_starts()
            return open_node(config)

        _replace(patch, node, "open_node", open_node_in_virtual_time)

    @contextlib.contextmanager
    def during_test(self, *, is_real):
        self.virtual.reset()
        self.may_switch = not is_real
        try:
            yield
        finally:
            self.may_switch, self._started_ns = False, None

    def _before_node_starts(self):
        if not self.may_switch:
            return
        if threading.current_thread() is not threading.main_thread():
            pytest.fail('this test runs a node in a thread, so it must be marked real_time("reason")')
        clock = trio.lowlevel.current_clock()
        if isinstance(clock, trio.testing.MockClock) and clock.rate:
            pytest.fail('this test\'s clock follows real time, so it must be marked real_time("reason")')
        if isinstance(clock, SystemClock):
            self.virtual.take_over()
        if trio.lowlevel.current_clock() is self.virtual and self._started_ns is None:
            self._started_ns = {name: read() - self.virtual.elapsed_ns() for name, read in self._real_ns.items()}

    def _read_ns(self, name):
        if (started_ns := self._started_ns) is None:
            return self._real_ns[name]()
        return started_ns[name] + self.virtual.elapsed_ns()


def _replace(patch, owner, name, substitute):
    """Replace a module's function, also in the modules that have imported it by name."""
    original = getattr(owner, name)
    importers = [module for path, module in list(sys.modules.items()) if path.startswith(("ayder.", "tests."))]
    for module in [owner, *importers]:
        if vars(module).get(name) is original:
            patch.setattr(module, name, substitute)


def pytest_configure(config):
    config.addinivalue_line("markers", "real_time(reason): its in-process nodes run on the system's clocks")


@pytest.fixture(scope="session")
def node_time():
    """Patch once for the session, so that neither a late import nor a test's ``monkeypatch.undo()`` interferes."""
    with pytest.MonkeyPatch.context() as patch:
        yield NodeTime(patch)


@pytest.fixture(autouse=True)
def nodes_run_in_virtual_time(request, node_time):
    mark = request.node.get_closest_marker("real_time")
    if mark is not None and not mark.args:
        pytest.fail("give the reason for the real_time mark as its argument")
    with node_time.during_test(is_real=mark is not None):
        yield


@pytest.fixture
def virtual_time(node_time, nodes_run_in_virtual_time):
    """Return the virtual clock, for a test that adjusts it. As an argument, it also applies to a test that starts no node."""
    return node_time.virtual
