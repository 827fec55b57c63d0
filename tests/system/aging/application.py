"""The application of one run: it takes random steps of its features, and each feature checks the results against its model.

Log time moves only by whole hours, in ``pass_time``, and by a second after each erasure. No limit on time is near a whole number
of hours, so the models know exactly what has expired.
"""

import itertools
from functools import partial

import trio

from tests.support.slow_links import wait_until_idle
from tests.system.aging import wire

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
HALF_HOUR_MS = HOUR_MS // 2
MAX_JUMP_HOURS = 6 * 24
STEP_S = 900
"""Only a step that hangs takes this long."""


def name_of(function):
    return f"{name_of(function.func)}{function.args}" if isinstance(function, partial) else function.__qualname__


class Feature:
    """One use of the product, with its own topics or keys and a model of what they must contain."""

    def __init__(self, app):
        self.app, self.random = app, app.random
        self.api, self.note = app.api, app.note

    @property
    def client(self):
        return self.app.client

    @property
    def now(self):
        return self.app.clocks.wall_ms

    async def configure(self, nodes):
        """Add settings before the nodes first start."""

    async def start(self):
        """Create the feature's topics."""

    def steps(self):
        """Return the weight of each async function that can be a step."""
        return {}

    async def time_passed(self):
        """Update the model after log time has moved."""

    async def finish_erasure(self):
        """Wait for an erasure that a step has left running."""

    async def clock_set(self, change_ms):
        """Update the model after timestamps have followed a change of the wall clock."""

    def leader_changed(self):
        """Update the model after the leader's process has been replaced."""

    async def cluster_replaced(self):
        """Drop cursors after a restore as a new cluster, whose topics have new ids."""

    async def check(self):
        """Compare everything that the feature has stored with the model."""


class Application:
    """``new_client`` is called like ``AsyncClient``."""

    def __init__(self, nodes, clocks, random, time, nursery, new_client, errors):
        self.nodes, self.clocks, self.random, self.time, self.nursery = nodes, clocks, random, time, nursery
        self.connect = partial(new_client, nodes.url, token="dev", timeout=120)
        self.errors = errors
        self.client = self.connect()
        self.features = []
        self.links = {}
        """The slow links, by node, if the run has them."""
        self.history = []
        self.numbers = itertools.count()
        self.groups = set()
        """The groups that the application keeps reading, so that idle-group expiry must leave them alone."""
        self.erased_values = set()
        """Byte strings that may not be in any file."""
        self.effects = set()
        """The names of the background tasks whose work a check has seen."""

    def note(self, *what):
        self.history.append(" ".join(map(str, what)))

    async def api(self, method, path, body=b"", **parameters):
        given = {name: value for name, value in parameters.items() if value is not None}
        return (await self.client.api(method, path, body, parameters=given, repeatable=True)).json()

    async def request(self, method, target, body=b"", *, node=None, **options):
        """Send one request without retries, by default to the leader, and return the response whatever its status."""
        return await wire.request(self.nodes.http_port(node or self.nodes.leader_name), method, target, body, **options)

    async def metrics(self, node=None):
        """Return the metrics of a node, by default the leader, by their names with any labels."""
        response = await self.request("GET", "/metrics", node=node)
        lines = [line.rpartition(" ") for line in response.body.decode().splitlines() if not line.startswith("#")]
        return {name: float(value) for name, _, value in lines}

    async def wait_for(self, path, condition):
        found, pause_s = None, 0.02
        try:
            while not condition(found := await self.api("GET", path)):
                await trio.sleep(pause_s)
                pause_s = min(2 * pause_s, 2)
            return found
        finally:
            self.note("  waited for", path, str(found)[:600])

    # -- steps -------------------------------------------------------------------------------------------------------
    async def take(self, step):
        self.note(f"[{trio.current_time():.1f}]", name_of(step))
        with trio.fail_after(STEP_S), self.nodes.warnings.during(name_of(step)):
            result = await step()
        self.errors.check()
        self.nodes.warnings.check(self.nodes)
        return result

    async def start(self):
        for feature in self.features:
            await feature.configure(self.nodes)
        await self.take(self.nodes.start_all)
        for feature in self.features:
            with self.nodes.warnings.during(name_of(feature.start)):
                await feature.start()

    async def take_steps(self, count, *, takes_each=False):
        """Take ``count`` random steps, and with ``takes_each`` also every kind of step once."""
        weights = {step: weight for feature in self.features for step, weight in feature.steps().items()}
        weights[self.pass_time] = 1 + sum(weights.values()) / 10
        steps = self.random.choices(list(weights), list(weights.values()), k=count) + (list(weights) if takes_each else [])
        self.random.shuffle(steps)
        for step in steps:
            await self.take(step)

    async def check(self):
        for feature in self.features:
            await feature.check()
        await self.check_state_hashes()
        self.check_files()

    async def pass_time(self, hours=None):
        hours = hours or self.random.choice([1, 1, 9, self.random.randint(24, MAX_JUMP_HOURS), MAX_JUMP_HOURS])
        self.note("  hours:", hours)
        with self.nodes.warnings.during("pass_time"):  # other steps call this too
            await self._advance_clocks(hours * HOUR_MS)
        await self.client.kv("app").put("now", self.clocks.wall_ms)  # the replicated state learns the time from an entry
        for feature in self.features:
            await feature.time_passed()

    # -- shared by the features --------------------------------------------------------------------------------------
    async def restart(self):
        """Restart the leader. In a cluster, another node usually takes over."""
        name, is_orderly = self.nodes.leader_name, self.random.random() < 0.5
        self.note("  restarting", name, "orderly:", is_orderly)
        await self.nodes.start_all()
        await self.nodes.stop(name, is_orderly=is_orderly)
        await self.nodes.start_all()
        self.leader_changed()

    def leader_changed(self):
        for feature in self.features:
            feature.leader_changed()

    async def erasure_began(self):
        """Give later writes a later time. The archive applies an erasure to another history up to the erasure's time."""
        await self._advance_clocks(1000)

    async def _advance_clocks(self, elapsed_ms):
        await wait_until_idle(self.links)  # a clock report in transit would be old on arrival, and look like a wrong clock
        self.clocks.pass_ms(elapsed_ms)

    async def wait_until_erased(self, erasure_id, values=()):
        """Wait for an erasure to finish, and assert that no file has its values from then on."""
        await self.nodes.start_all()
        await self.wait_for(f"/broker/erase/{erasure_id}", lambda progress: progress["done"])
        if values:
            self.erased_values.update(values)
            self.check_files()

    def check_files(self):
        found = self.nodes.files_containing(self.erased_values) if self.erased_values else []
        assert not found, f"erased values are in files: {found}"

    async def check_state_hashes(self):
        while True:
            await self.nodes.settle()
            responses = [await self.request("GET", "/ha/membership", node=name) for name in self.nodes.running]
            states = {(one["applied_index"], one["state_hash"]) for one in (each.json()["membership"] for each in responses)}
            if len({index for index, _ in states}) == 1:  # otherwise a background task has written in the meantime
                assert len(states) == 1, f"the nodes' states differ: {states}"
                return
