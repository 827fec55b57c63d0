"""Handlers for ``/health`` and ``/ready``, which load balancers and orchestrators poll."""

from __future__ import annotations

from typing import Final

import msgspec

from ayder.http.api import admin as api
from ayder.http.context import Context, require_ready
from ayder.http.messages import NO_STORE, HandlerResult, Request, Response, Work, json_response
from ayder.http.middleware.forwarding import is_forwarded
from ayder.http.middleware.read_index import asks_for_read_index, with_read_index
from ayder.http.middleware.standalone_check import answer_check
from ayder.http.parsing.parameter_types import Flag, Text
from ayder.http.parsing.params import Query
from ayder.http.router import Route
from ayder.model.cluster_health import ClusterHealth
from ayder.raft.consensus import Role

_HEALTHY: Final = msgspec.json.encode(api.Health(ok=1))
ROLE: Final = Text("role", "leader: respond with 503 unless this node is the leader", choices=("leader",))
CLUSTER: Final = Flag("cluster", "Also return each member's role and health, and the fault tolerance")
LEADER: Final = Flag("leader", "1: ask for the leader's response, which a follower forwards like a write")


def health(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> HandlerResult:
    """Handle ``GET /health``, which succeeds as long as the event loop is running.

    From the feature level in a header, a client learns whether it may retry administrative requests (``http/once.py``).
    From the instance, it learns whether two addresses lead to the same node (``client/requests/leader_discovery.py``).
    """
    if b"leader=" in request.query and LEADER.read(Query(request.query)):
        require_ready(context)
    level = (b"ayder-feature-level", b"%d" % context.broker.state.level)
    return Response(200, _HEALTHY, headers=(level, (b"ayder-instance", context.instance)))


def ready(context: Context, request: Request, _parameters: tuple[bytes, ...]) -> HandlerResult:
    """Handle ``GET /ready``: return 200 if the node can serve requests, or else 503 with the reasons.

    Two problems are reported only as warnings. One is a full disk, because reads still work. The other is that this follower
    cannot forward requests to the leader, because a 503 would make a load balancer drop all followers at once.

    With ``role=leader``, a follower is not ready.
    """
    must_lead = b"role=" in request.query and ROLE.read(Query(request.query)) == "leader"
    if b"cluster=" in request.query and CLUSTER.read(Query(request.query)):
        return Work(lambda: _with_cluster(context, request, must_lead=must_lead))
    if must_lead:
        return _readiness(context, must_lead=True)
    if asks_for_read_index(request):
        return Work(lambda: with_read_index(context.broker, lambda: _readiness(context)))
    if is_forwarded(request) or not context.leader_probe.is_due:
        response = _readiness(context)
        response.headers += answer_check(context.node, request)
        return response

    async def run() -> Response:
        await context.leader_probe.refresh()
        return _readiness(context)

    return Work(run)


async def _with_cluster(context: Context, request: Request, *, must_lead: bool) -> Response:
    from_leader = None if is_forwarded(request) else await context.leader_probe.cluster_health()
    return _readiness(context, must_lead=must_lead, cluster=from_leader or context.node.health.judge())


def _readiness(context: Context, *, must_lead: bool = False, cluster: ClusterHealth | None = None) -> Response:
    reasons = context.node.starting_reasons
    warnings = context.node.warnings
    consensus = context.broker.driver.consensus
    if must_lead and consensus.role is not Role.LEADER:
        reasons = [*reasons, "this node is not the leader"]
    body: api.Readiness = {
        "ready": not reasons,
        "reasons": reasons,
        "warnings": warnings + context.leader_probe.warnings(warnings),
        "role": consensus.role.value,
        "leader": consensus.leader_id,
        "term": consensus.current_term,
        "commit_index": consensus.commit_index,
        "applied_index": context.broker.applied_index,
    }
    if cluster is not None:
        body["node_id"] = consensus.node_id
        body["cluster"] = cluster
    if not reasons:
        return json_response(body, headers=NO_STORE)
    retry_after = (b"retry-after", b"%d" % context.config.http.retry_after_s)
    return json_response(body, status=503, headers=(*NO_STORE, retry_after))


ROUTES = (
    Route("GET", "/health", health, None, summary="Check that the process is alive", parameters=(LEADER,), response=api.Health),
    Route(
        "GET",
        "/ready",
        ready,
        None,
        summary="Check that the node is ready to serve requests",
        parameters=(ROLE, CLUSTER),
        response=api.Readiness,
    ),
)
