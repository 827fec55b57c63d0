"""The responses about the cluster's members and its leader."""

from __future__ import annotations

from typing import Annotated, Literal, NotRequired, TypedDict

from ayder.http.api.fields import Ok
from ayder.model.cluster_health import MemberHealth


class Member(TypedDict):
    index: int
    node_id: str
    advertise_addr: str | None
    http_addr: str
    http_url: str
    priority: int
    is_voter: bool
    is_learner: bool
    is_leader: bool


class MembershipDetails(TypedDict):
    epoch: int
    joint_active: bool
    voters_old_mask: int
    voters_new_mask: int
    learners_mask: int
    node_count: int
    applied_index: int
    state_hash: Annotated[str, "Hash of the applied state. It is equal on all nodes at the same `applied_index`"]
    nodes: list[Member]


class Membership(Ok):
    membership: MembershipDetails


class NodeStatus(MemberHealth):
    http_url: str


class Nodes(Ok):
    leader: str
    nodes: list[NodeStatus]
    archive_keeps_versions: NotRequired[Annotated[bool, "Whether the archive's bucket keeps old versions of deleted objects"]]


class ChangeResult(TypedDict, total=False):
    index: Annotated[int, "Index of the node in `nodes`"]
    role: Literal["learner", "voter"]
    removed: bool


class MembershipChanged(Ok, ChangeResult, total=False):
    node_id: str
    node_ids: list[str]


class Transferred(Ok):
    node_id: Annotated[str, "The new leader"]
    term: int
