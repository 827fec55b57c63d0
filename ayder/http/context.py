"""The context of handlers: references to the parts of the node, and the checks that come before reads and writes.

Owns: the references, linearizable reads. Must not know: routes, sockets, what is read.

A deposed leader may not know yet that another node leads. Only a round of heartbeats to a majority tells (ReadIndex, guarantee
R-13). A linearizable read looks everything up after that round, also whether something exists.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Protocol

import attrs

from ayder.broker.rocket_topics import ROCKET
from ayder.broker.state.topics import Topic
from ayder.config.settings import Config
from ayder.http.awaiting import response_of
from ayder.http.cursors import TopicCursors
from ayder.http.durability import DurabilityClaims
from ayder.http.long_work import LoopBudget
from ayder.http.messages import Answer, Response, Work
from ayder.http.params import Query

if TYPE_CHECKING:
    from ayder.archive.writer import ArchiveWriter
    from ayder.broker.broker import Broker
    from ayder.broker.eraser import Eraser
    from ayder.broker.group_lag import GroupLag
    from ayder.broker.levels import CommandLevels
    from ayder.broker.log_cleaner import LogCleaner
    from ayder.broker.queues.desk import QueueCoordinator
    from ayder.broker.record_reader import Fetcher
    from ayder.broker.rocket_topics import RocketTopics
    from ayder.http.auth import Authenticator
    from ayder.http.fan_out.keys import Watchers
    from ayder.http.fan_out.places import StreamPlaces
    from ayder.http.fan_out.records import FanOut
    from ayder.http.rate_limits import RateLimiter
    from ayder.kv.api import KvApi
    from ayder.node.backup import Backups
    from ayder.node.growth import ClusterConversion
    from ayder.node.metrics import Metrics
    from ayder.node.traffic_history import TrafficHistory
    from ayder.raft.peers.network import PeerStatus
    from ayder.schemas.registry import SchemaRegistry
    from ayder.schemas.value_check import SchemaCheck
    from ayder.streams.continuous.supervisor import StreamSupervisor

__all__ = [
    "Context",
    "NodeFacts",
    "demand_ready",
    "linearizable",
    "read_as_asked",
    "reads_are_current",
    "topic_cursors",
    "wants_local",
]


class NodeFacts(Protocol):
    """Facts about the node that only the node itself knows."""

    @property
    def starting_reasons(self) -> list[str]:
        """Why the node is not ready; empty when it is."""
        ...

    @property
    def warnings(self) -> list[str]:
        """What an operator should look at, though the node serves requests."""
        ...

    @property
    def levels(self) -> CommandLevels:
        """Lets new commands into the log."""
        ...

    @property
    def eraser(self) -> Eraser:
        """Erases records, and knows how far the members are."""
        ...

    @property
    def archive(self) -> ArchiveWriter | None:
        """Writes the archive, where one is configured."""
        ...

    @property
    def growth(self) -> ClusterConversion:
        """Makes a node that is alone the first member of a cluster."""
        ...

    @property
    def traffic_history(self) -> TrafficHistory:
        """What this node did in the last hour."""
        ...

    def group_reads(self, group: str) -> None:
        """A consumer of this group reads: the group is not idle."""
        ...

    def confirm_clock(self) -> int:
        """Count the time that passed while no node could, in milliseconds. Raises ``AyderError``."""
        ...

    def peer_status(self) -> Mapping[str, PeerStatus]:
        """The state of the connections to the other nodes, by node id; empty for a node that is alone."""
        ...


@attrs.frozen(slots=True, eq=False)
class Context:
    """References to everything that handlers use: one object for all requests."""

    config: Config
    broker: Broker
    claims: DurabilityClaims
    kv: KvApi
    fetcher: Fetcher
    queues: QueueCoordinator
    rocket: RocketTopics
    group_lag: GroupLag
    schemas: SchemaRegistry
    schema_check: SchemaCheck
    streams: StreamSupervisor
    cleaner: LogCleaner
    backups: Backups
    authenticator: Authenticator
    prefix_warnings: tuple[str, ...]
    """The endpoints that each of ``auth.skip_prefixes`` exposes."""
    rate_limiter: RateLimiter
    metrics: Metrics
    fan_out: FanOut
    watchers: Watchers
    stream_places: StreamPlaces
    node: NodeFacts
    page_budget: LoopBudget = attrs.field(factory=LoopBudget)


def demand_ready(context: Context) -> None:
    """Raise ``AyderError`` (not_leader, no_quorum) unless this node leads and has applied its log."""
    if not context.broker.proposals.driver.ready:
        raise context.broker.not_ready()


def reads_are_current(context: Context) -> bool:
    """Return whether a read is linearizable without asking other nodes, as on a standalone node that is ready."""
    driver = context.broker.proposals.driver
    return driver.ready and driver.alone


def linearizable(context: Context, read: Callable[[], Response | Work]) -> Answer:
    """Call ``read`` once this node is known to lead. Raises ``AyderError``: not_leader, no_quorum."""
    if reads_are_current(context):
        return read()
    demand_ready(context)

    async def run() -> Response:
        await context.broker.read_barrier()
        return await response_of(read())

    return Work(run)


def wants_local(query: Query) -> bool:
    """Whether ``consistency=local`` is asked for: the state of this node, which may be old."""
    return query.text("consistency", "linearizable", choices=("linearizable", "local")) == "local"


def read_as_asked(context: Context, query: Query, read: Callable[[], Response | Work]) -> Answer:
    """Call ``read`` at once with ``consistency=local``, else as ``linearizable`` does."""
    return read() if wants_local(query) else linearizable(context, read)


def topic_cursors(context: Context, topic: Topic) -> TopicCursors:
    """The cursors of a topic, with its partitions.

    Raises ``AyderError`` for a rocket topic where this node does not lead: not_leader, no_quorum.
    """
    live = context.rocket.topic(topic) if topic.storage == ROCKET else topic
    return TopicCursors(topic, context.broker.store.cluster_id, live.partitions)
