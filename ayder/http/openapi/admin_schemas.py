"""JSON Schemas of the responses about a node's health, storage and cluster, for the OpenAPI document."""

from __future__ import annotations

from typing import Final

from ayder.http.openapi.json_schema import (
    OK,
    Schema,
    array,
    boolean,
    fields,
    integer,
    nullable,
    text,
)

_FREED: Final = {"freed_bytes": integer("Disk space freed, in bytes", minimum=0)}
_NEEDED: Final = fields({
    "limit": nullable(integer("Null means unlimited")), "wanted": integer("Peak amount that the current settings may require"),
})  # fmt: skip
ADMIN_RESPONSES: Final[dict[str, Schema]] = {
    "Health": fields({"ok": {"type": "integer", "const": 1}}),
    "Readiness": fields({
        "ready": boolean(), "reasons": array(text()), "warnings": array(text("A problem that needs an operator's attention")),
        "role": text(choices=("leader", "follower", "candidate")), "leader": nullable(text()), "term": integer(),
        "commit_index": integer(), "applied_index": integer(),
    }),
    "TrafficHistory": fields({**OK, "now_ms": integer(), "interval_ms": integer(), "figures": {
        "type": "object", "description": "Values of each metric by name, oldest first. All lists have the same length",
        "additionalProperties": array({"type": ["number", "null"]}),
    }}),
    "SealedStatus": fields({
        **OK, "last_synced_batch_id": integer("Highest `batch_id` that is on disk", minimum=0), "commit_index": integer(),
        "applied_index": integer(), "first_index": integer(), "segments": integer(), "sealed_segments": integer(),
        "sealed_bytes": integer("Size of all segments"), "packed_bytes": integer("Size of the packed segments"),
        "payload_bytes": integer("Size of the retained keys and values"),
    }),
    "Checkup": fields({
        **OK, "node_id": text(), "release": text(),
        "clock_synchronised": nullable(boolean("Whether the kernel reports a synchronised clock; null if unknown")),
        "open_files": _NEEDED, "memory_bytes": _NEEDED, "address_space_bytes": _NEEDED,
        "cpu": fields({
            "count": integer(minimum=1), "workers": integer("The number of frontend processes", minimum=0),
            "busiest_share": {"type": "number", "description": "The event loop's highest share of a CPU in the last hour"},
        }),
        "disk": nullable(fields({
            "free_bytes": integer(minimum=0), "total_bytes": integer(minimum=0), "reserve_bytes": integer(minimum=0),
            "segment_bytes": integer(minimum=0),
        })),
        "certificates": array(fields(
            {"for": text(choices=("clients", "nodes")), "file": text(),
             "ends_s": nullable(integer("Expiry time in Unix seconds; null if the file is unreadable"))}, {"error": text()},
        )),
        "dev_token": text("Who may use the token `dev`", choices=("nobody", "this machine", "everybody")),
        "anonymous_scopes": array(text()), "prefix_warnings": array(text("Endpoints exposed by `auth.skip_prefixes`")),
        "clients": text("How clients reach the node", choices=("https", "loopback", "http")),
        "members": array(fields({
            "node_id": text(), "connected": boolean(), "refusal": nullable(text()), "older_release": boolean(),
            "clock_ahead_ms": nullable(integer("How far the member's wall clock is ahead of this node's")),
        })),
        "feature_level": fields({
            "current": integer(), "newest": integer("The highest level that this node's release supports"),
            "raised_in_ms": nullable(integer("Time until the level rises by itself; null if no delay is running", minimum=0)),
        }),
    }),
    "Collected": fields({**OK, "sealed_bytes_after": integer(minimum=0), **_FREED, "targets_met": boolean()}),
    "Compacted": fields({**OK, "result": text(), "async": boolean(), **_FREED}),
    "ClockConfirmed": fields({**OK, "counted_ms": integer("Time by which log time has advanced", minimum=0)}),
    "FeatureLevelRaised": fields({**OK, "feature_level": integer(), "previous_level": integer()}),
    "SnapshotTaken": fields({**OK, "index": integer(), "bytes": integer(), "ms": integer(), "kv_index": integer()}),
    "Released": fields({**OK, "released": integer(), **_FREED}),
    "Membership": fields({**OK, "membership": fields({
        "epoch": integer(), "joint_active": boolean(), "voters_old_mask": integer(), "voters_new_mask": integer(),
        "learners_mask": integer(), "node_count": integer(), "applied_index": integer(),
        "state_hash": text("Hash of the applied state. It is equal on all nodes at the same `applied_index`"),
        "nodes": array(fields({
            "index": integer(), "node_id": text(), "advertise_addr": nullable(text()), "http_addr": text(), "http_url": text(),
            "priority": integer(), "is_voter": boolean(), "is_learner": boolean(), "is_leader": boolean(),
        })),
    })}),
    "Nodes": fields({**OK, "leader": text(), "nodes": array(fields({
        "node_id": text(), "http_url": text(), "role": text(choices=("leader", "voter", "learner", "none")),
        "state": text(choices=("ready", "behind", "repairing", "unreachable")),
        "lag_entries": nullable(integer("Number of log entries that are not yet on the node's disk", minimum=0)),
        "reason": nullable(text("Why the node rejects the leader")),
    }))}),
    "MembershipChanged": fields(
        OK,
        {
            "node_id": text(), "node_ids": array(text()), "role": text(choices=("learner", "voter")),
            "index": integer("Index of the node in `nodes`"), "removed": boolean(),
        },
    ),
    "Transferred": fields({**OK, "node_id": text("The new leader"), "term": integer()}),
}  # fmt: skip
