"""Import paths of release 0.1.0, mapped to today's when an import asks for them: ``from ayder.errors import AyderError``.

Owns: the table of old and new names. Must not know: what they name; no module is imported before an old name of it is asked for.

Python asks ``OldModules`` for modules that it finds no file for. Where a package or module of today has the path of an old one,
it hands on the old names itself (``hand_on_old_names``). The object is the one that today's path gives. Source: docs/plug-ins.md.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

__all__ = ["OldModules", "hand_on_old_names"]

_MODULES: Final = {
    "ayder.backup": "ayder.node.backup",
    "ayder.checkpoint": "ayder.broker.state.checkpoint",
    "ayder.cluster_members": "ayder.node.members",
    "ayder.commands": "ayder.model.commands",
    "ayder.config_report": "ayder.config.report",
    "ayder.config_sections": "ayder.config.settings",
    "ayder.consumer_groups": "ayder.broker.state.groups",
    "ayder.entries": "ayder.model.entries",
    "ayder.errors": "ayder.model.errors",
    "ayder.fetch": "ayder.broker.record_reader",
    "ayder.http.admission": "ayder.http.rate_limits",
    "ayder.http.answers": "ayder.http.connection.response_queue",
    "ayder.http.asgi_requests": "ayder.http.connection.asgi_requests",
    "ayder.http.cluster": "ayder.http.calls.cluster",
    "ayder.http.consume": "ayder.http.calls.consume",
    "ayder.http.exchange": "ayder.http.messages",
    "ayder.http.front": "ayder.http.connection.server_state",
    "ayder.http.groups": "ayder.http.calls.groups",
    "ayder.http.kv": "ayder.http.calls.kv",
    "ayder.http.kv_fan_out": "ayder.http.fan_out.keys",
    "ayder.http.kv_watch": "ayder.http.calls.kv_watch",
    "ayder.http.ndjson": "ayder.http.calls.ndjson",
    "ayder.http.operations": "ayder.http.calls.operations",
    "ayder.http.pacing": "ayder.http.fan_out.pacing",
    "ayder.http.pages": "ayder.http.page_formats",
    "ayder.http.parser": "ayder.http.connection.head_reader",
    "ayder.http.produce": "ayder.http.calls.produce",
    "ayder.http.produce_request": "ayder.http.calls.produce_options",
    "ayder.http.queries": "ayder.http.calls.queries",
    "ayder.http.readiness": "ayder.raft.poller",
    "ayder.http.receipts": "ayder.http.calls.receipts",
    "ayder.http.registry": "ayder.http.calls.schemas",
    "ayder.http.rocket": "ayder.http.calls.rocket",
    "ayder.http.schemas": "ayder.http.reply_schemas",
    "ayder.http.server": "ayder.http.connection.listener",
    "ayder.http.specs": "ayder.http.calls.spec_body",
    "ayder.http.streams": "ayder.http.calls.streams",
    "ayder.http.tail": "ayder.http.calls.tail",
    "ayder.http.topics": "ayder.http.calls.topics",
    "ayder.http.transport": "ayder.http.connection.transport",
    "ayder.http.writing": "ayder.http.connection.head_writer",
    "ayder.kv_broker": "ayder.kv.api",
    "ayder.kv_commands": "ayder.kv.commands",
    "ayder.kv_companion": "ayder.kv.snapshots",
    "ayder.kv_history": "ayder.kv.history",
    "ayder.kv_items": "ayder.kv.items",
    "ayder.kv_overlay": "ayder.kv.overlay",
    "ayder.kv_recovery": "ayder.kv.recovery",
    "ayder.kv_retries": "ayder.kv.idempotency",
    "ayder.kv_upkeep": "ayder.kv.flusher",
    "ayder.launch": "ayder.config.launch",
    "ayder.legacy_environment": "ayder.config.legacy_environment",
    "ayder.local_cluster": "ayder.node.local_cluster",
    "ayder.log_cleaner": "ayder.broker.log_cleaner",
    "ayder.log_clock": "ayder.model.clocks",
    "ayder.logs": "ayder.node.logs",
    "ayder.member_directory": "ayder.node.member_directory",
    "ayder.metrics": "ayder.node.metrics",
    "ayder.partition": "ayder.broker.state.partition",
    "ayder.pending": "ayder.broker.pending_block",
    "ayder.raft.driver_contracts": "ayder.raft.interfaces",
    "ayder.raft.frames": "ayder.raft.peers.frames",
    "ayder.raft.handshake": "ayder.raft.peers.handshake",
    "ayder.raft.idleness": "ayder.raft.wakeups",
    "ayder.raft.peer_inbound": "ayder.raft.peers.inbound",
    "ayder.raft.peer_link": "ayder.raft.peers.link",
    "ayder.raft.peer_outbound": "ayder.raft.peers.outbound",
    "ayder.raft.peer_tls": "ayder.raft.peers.tls",
    "ayder.raft.wire": "ayder.raft.peers.wire",
    "ayder.raft.write_calls": "ayder.raft.disk_calls",
    "ayder.raft.writer_thread": "ayder.storage.writer_thread",
    "ayder.records": "ayder.model.records",
    "ayder.restore": "ayder.node.restore",
    "ayder.rocket": "ayder.broker.rocket",
    "ayder.rocket_topics": "ayder.broker.rocket_topics",
    "ayder.run_cache": "ayder.broker.run_cache",
    "ayder.runs": "ayder.model.runs",
    "ayder.schema_check": "ayder.schemas.value_check",
    "ayder.schema_registry": "ayder.schemas.registry",
    "ayder.scrubber": "ayder.broker.scrubber",
    "ayder.snapshots": "ayder.node.snapshots",
    "ayder.state_machine": "ayder.broker.state.machine",
    "ayder.storage.archive": "ayder.storage.snapshots.archive",
    "ayder.storage.checkpoints": "ayder.storage.snapshots.checkpoints",
    "ayder.storage.doubt": "ayder.storage.segments.rewrite_unsynced",
    "ayder.storage.footer": "ayder.storage.segments.footer",
    "ayder.storage.frame": "ayder.storage.segments.frame",
    "ayder.storage.handles": "ayder.storage.segments.handles",
    "ayder.storage.kv_exports": "ayder.kv.exports",
    "ayder.storage.kv_interface": "ayder.kv.backend",
    "ayder.storage.lmdb_kv": "ayder.kv.lmdb_backend",
    "ayder.storage.lookup": "ayder.storage.segments.lookup",
    "ayder.storage.maintenance": "ayder.storage.segments.sealing",
    "ayder.storage.memory_kv": "ayder.kv.memory_backend",
    "ayder.storage.restore": "ayder.storage.snapshots.restore",
    "ayder.storage.run_index": "ayder.storage.segments.run_index",
    "ayder.storage.scrubbing": "ayder.storage.segments.verification",
    "ayder.storage.sealed": "ayder.storage.segments.sealed",
    "ayder.storage.sealed_entries": "ayder.storage.segments.sealed_entries",
    "ayder.storage.segment": "ayder.storage.segments.segment",
    "ayder.storage.snapshot_install": "ayder.storage.snapshots.install",
    "ayder.storage.snapshot_set": "ayder.storage.snapshots.snapshot_set",
    "ayder.storage.upkeep": "ayder.storage.segment_changes",
    "ayder.stream_engine": "ayder.streams.continuous.supervisor",
    "ayder.stream_plan": "ayder.streams.continuous.plan",
    "ayder.stream_rows": "ayder.streams.continuous.row_check",
    "ayder.stream_runner": "ayder.streams.continuous.runner",
    "ayder.stream_sources": "ayder.streams.partition_reader",
    "ayder.stream_table": "ayder.broker.state.streams",
    "ayder.streams.avro": "ayder.schemas.avro.codec",
    "ayder.streams.avro_json": "ayder.schemas.avro.from_json",
    "ayder.streams.avro_meter": "ayder.schemas.avro.payload_limit",
    "ayder.streams.avro_names": "ayder.schemas.avro.names",
    "ayder.streams.avro_resolution": "ayder.schemas.avro.resolution",
    "ayder.streams.avro_schema": "ayder.schemas.avro.validation",
    "ayder.streams.avro_shapes": "ayder.schemas.avro.logical_types",
    "ayder.streams.codecs": "ayder.schemas.codecs",
    "ayder.streams.compatibility": "ayder.schemas.compatibility",
    "ayder.streams.continuous_join": "ayder.streams.continuous.join",
    "ayder.streams.continuous_spec": "ayder.streams.continuous.spec",
    "ayder.streams.decoding": "ayder.schemas.decoding",
    "ayder.streams.event_clock": "ayder.streams.continuous.watermark",
    "ayder.streams.execution": "ayder.streams.scheduler",
    "ayder.streams.join_run": "ayder.streams.join_machine",
    "ayder.streams.joins": "ayder.streams.windowed_join",
    "ayder.streams.packing": "ayder.streams.state_codec",
    "ayder.streams.protobuf": "ayder.schemas.protobuf",
    "ayder.streams.protoc": "ayder.schemas.protoc",
    "ayder.streams.query": "ayder.streams.query_machine",
    "ayder.streams.registered": "ayder.schemas.registry_codecs",
    "ayder.streams.schema_directory": "ayder.schemas.subjects",
    "ayder.streams.steps": "ayder.streams.continuous.steps",
    "ayder.streams.windows": "ayder.streams.event_time",
    "ayder.topics": "ayder.broker.state.topics",
    "ayder.verify": "ayder.node.verify",
}
"""Old module to the module that has its names now, but for those below."""
_NAMES: Final = {
    ("ayder.broker", "ayder.broker.broker"): "Broker SegmentEnd",
    ("ayder.config", "ayder.config.loading"): "CONFIG_FILE_VARIABLE Config ConfigError DEV_TOKEN load_config token_hash",
    ("ayder.config", "ayder.config.settings"): (
        "AuthConfig ClusterConfig HttpConfig KvConfig LoggingConfig MemberConfig RaftConfig StorageConfig TokenConfig "
        "TopicsConfig is_loopback settings"
    ),
    ("ayder.descriptors", "ayder.node.process"): "is_reserved raise_limit",
    ("ayder.http.answers", "ayder.http.connection.response_queue"): "AnswerQueue=ResponseQueue",
    ("ayder.http.connection", "ayder.http.connection.http1"): "Connection MAX_READ_BYTES",
    ("ayder.http.console", "ayder.http.calls.console"): "FILES ROUTES greets_browser",
    ("ayder.http.fan_out", "ayder.http.fan_out.records"): "FanOut Hub",
    ("ayder.http.front", "ayder.http.connection.server_state"): "Front=ServerState Owner=ManagedConnection",
    ("ayder.http.linearizable", "ayder.http.context"): "linearizable",
    ("ayder.http.openapi", "ayder.http.routes"): "ROUTES=DOCUMENT_ROUTES golden=formatted_document table",
    ("ayder.http.cluster", "ayder.http.calls.member_changes"): "MemberBody",
    ("ayder.http.groups", "ayder.http.calls.commit"): "CommitBody commit",
    ("ayder.http.pacing", "ayder.http.fan_out.pacing"): "MEMO_BYTES=CACHE_BYTES Memo=PieceCache",
    ("ayder.http.readiness", "ayder.raft.poller"): "Readiness=Poller READERS_A_TURN=CALLBACKS_A_TURN",
    ("ayder.http.receipts", "ayder.http.calls.receipts"): ("Asked=AckOptions answer_at=WriteAck durability_facts=WriteAck"),
    ("ayder.http.routes", "ayder.http.router"): "Body Match Route Router Scope",
    ("ayder.interpreter", "ayder.node.process"): "tune_process",
    ("ayder.interpreter", "ayder.node.survivors"): "Survivors",
    ("ayder.kv", "ayder.kv.commands"): "KvDeleted KvExpired KvRepeated KvResult KvSkipped KvStored",
    ("ayder.kv", "ayder.kv.state_machine"): "KeyValueStore=KvStateMachine KvEntry KvPage prefix_end",
    ("ayder.kv_broker", "ayder.kv.api"): "KvBroker=KvApi",
    ("ayder.kv_commands", "ayder.model.commands"): "KV_CLOCK_TICK KV_DELETE KV_EXPIRE KV_ONCE KV_PUT KV_TAGS",
    ("ayder.kv_companion", "ayder.kv.snapshots"): "KvCompanion=KvSnapshots",
    ("ayder.kv_results", "ayder.kv.commands"): "KvDeleted KvExpired KvRepeated KvResult KvSkipped KvStored",
    ("ayder.kv_retries", "ayder.kv.idempotency"): "RetryItems=InternalItems",
    ("ayder.kv_upkeep", "ayder.kv.flusher"): "KvUpkeep=KvFlusher",
    ("ayder.log_cleaner", "ayder.broker.log_cleaner"): "LogHolder=LogDependent",
    ("ayder.node", "ayder.http.serve"): "run_node",
    ("ayder.node", "ayder.node.data_directory"): "mend",
    ("ayder.node", "ayder.node.node"): "Node open_node",
    ("ayder.node", "ayder.node.process"): "tune_process",
    ("ayder.pending", "ayder.broker.every_copy"): "EveryCopy",
    ("ayder.pending", "ayder.model.commands"): "ResultWaiter",
    ("ayder.raft.consensus", "ayder.raft.leader"): "ReadReady",
    ("ayder.raft.consensus", "ayder.raft.node_state"): "Ready Role",
    ("ayder.raft.consensus", "ayder.raft.raft_log"): "LogView",
    ("ayder.raft.driver", "ayder.raft.interfaces"): "Applier BlockSource DriverLog Network",
    ("ayder.raft.idleness", "ayder.raft.wakeups"): "LogCare=MaintenanceTimer owed=peers_to_wake",
    ("ayder.raft.log_reads", "ayder.raft.disk_calls"): "placement read_for",
    ("ayder.raft.peers", "ayder.raft.peers.link"): "PeerLimits",
    ("ayder.raft.peers", "ayder.raft.peers.network"): "NetworkFacts PeerFacts PeerNetwork",
    ("ayder.raft.peers", "ayder.raft.peers.tls"): "PeerTls",
    ("ayder.raft.wire", "ayder.raft.peers.frames"): "ProtocolError",
    ("ayder.snapshots", "ayder.storage.interface"): "ReplaceableLog=SnapshotLogStore",
    ("ayder.storage.fresh_reads", "ayder.storage.files"): "FreshReads",
    ("ayder.storage.maintenance", "ayder.storage.segments.compaction"): "live_bytes rewrite_into",
    ("ayder.storage.maintenance", "ayder.storage.segments.verification"): "verify_sealed verify_unsealed",
    ("ayder.storage.upkeep", "ayder.storage.segment_changes"): "Upkeep=SegmentChanges",
    ("ayder.stream_engine", "ayder.streams.continuous.supervisor"): "StreamEngine=StreamSupervisor",
    ("ayder.stream_sources", "ayder.streams.partition_reader"): "PartitionRecords=PartitionReader",
    ("ayder.stream_table", "ayder.model.fence"): "FAILED Fence PAUSED RUNNING judge",
    ("ayder.streams.avro", "ayder.schemas.decoding"): "AvroEncoding=Encoding Framing",
    ("ayder.streams.avro_meter", "ayder.schemas.avro.payload_limit"): "Least=Cost Metered=LimitedReader most_reads=max_reads",
    ("ayder.streams.codecs", "ayder.schemas.codecs"): "codec_made_by=made_from",
    ("ayder.streams.continuous", "ayder.streams.continuous.query"): "ContinuousQuery",
    ("ayder.streams.continuous_spec", "ayder.schemas.registry"): "schemas_named",
    ("ayder.streams.event_clock", "ayder.streams.continuous.watermark"): "EventClock=CombinedWatermark",
    ("ayder.streams.execution", "ayder.streams.merge"): "Budget Chunk Cursor Merge RecordSource",
    ("ayder.streams.join_run", "ayder.streams.join_machine"): "JoinRun=JoinMachine Place=SidePartition",
    ("ayder.streams.joins", "ayder.streams.windowed_join"): "Place=Position",
    ("ayder.streams.protobuf", "ayder.schemas.decoding"): "ProtobufEncoding=Encoding",
    ("ayder.streams.query", "ayder.streams.json_rows"): "Pieces encode encode_or_null group_key_parts group_row text_of",
    ("ayder.streams.query", "ayder.streams.machine"): "MAX_EXPLAINED MEMORY_BYTES Batch Machine Reading=SourceDecoder",
    ("ayder.streams.query", "ayder.streams.query_machine"): "QueryRun=QueryMachine",
    ("ayder.streams.registered", "ayder.schemas.protobuf"): "located=with_path",
    ("ayder.streams.registered", "ayder.schemas.registry_codecs"): "ById=CodecBySchemaId",
    ("ayder.streams.spec", "ayder.schemas.decoding"): "Decode SchemaText",
    ("ayder.streams.spec", "ayder.schemas.errors"): "Mistake SpecRefused",
    ("ayder.wake_grid", "ayder.model.clocks"): "next_wake",
}
"""Old module and today's: names that went there, ``old=new`` where the name changed too."""

_PLACES: Final = {
    (old_module, name.partition("=")[0]): (new_module, name.rpartition("=")[2])
    for (old_module, new_module), names in _NAMES.items()
    for name in names.split()
}
"""Old module and name to today's."""
_OLD_MODULES: Final = {*_MODULES, *(old_module for old_module, _ in _NAMES)}


class OldModules:
    """Finds the modules of the table. Python asks it last, so a file of that name wins.

    A ``MetaPathFinder`` and a ``Loader`` by their methods alone: ``importlib.abc``, which has these classes, takes 30 ms to
    import, and everything that is called ayder begins here.
    """

    def find_spec(self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """See ``MetaPathFinder``."""
        if fullname not in _OLD_MODULES:
            return None
        return ModuleSpec(fullname, self)  # type: ignore[arg-type]  # has the methods of a Loader

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        """See ``Loader``: as every module."""
        return None

    def exec_module(self, module: ModuleType) -> None:
        """See ``Loader``."""
        hand_on_old_names(module.__name__)


def hand_on_old_names(module_name: str) -> None:
    """Let a module answer for names that it does not define and that the old module of its path had."""

    def find(name: str) -> Any:
        new_module, new_name = _PLACES.get((module_name, name), (_MODULES.get(module_name), name))
        if new_module is None:
            raise AttributeError(f"module {module_name!r} has no attribute {name!r}")
        return getattr(import_module(new_module), new_name)

    vars(sys.modules[module_name])["__getattr__"] = find  # not written as a function of the module: mypy would take any name then
