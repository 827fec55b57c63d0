"""Asks the other members for their figures, so that ``ayder doctor`` and ``ayder top`` need to reach only one node.

The requests carry the client's token, and go to the same URLs as forwarded requests.
"""

from __future__ import annotations

from typing import Final, TypeVar

import attrs
import msgspec
import trio

from ayder.config.settings import bracketed
from ayder.http.api import admin as api
from ayder.http.messages import Headers, Request
from ayder.http.middleware.forwarding import Forwarder
from ayder.http.upstream.connection import UpstreamError
from ayder.node.node import Node

_TIMEOUT_S: Final = 3.0
_Body = TypeVar("_Body")


class _Checkup(msgspec.Struct):
    """The fields of a member's checkup that are passed on."""

    resources: list[api.ResourceUse] = []
    tokens: list[api.TokenFigures] = []
    state_hashes: dict[str, str] = {}
    is_key_index_full: bool = False


@attrs.define(eq=False)
class MemberReports:
    _node: Node
    forwarder: Forwarder = attrs.field(init=False)
    """Set once the application has been created."""

    async def collect(self, request: Request) -> list[api.MemberReport]:
        """Return a report for each of the other members. One that is incomplete has an ``error``."""
        token = request.header(b"authorization")
        headers = () if token is None else ((b"authorization", token),)
        reports = []
        async with trio.open_nursery() as nursery:
            for name in sorted(self._node.peer_status()):
                report = api.MemberReport(node_id=name, error=None, resources=[], tokens=[], state_hashes={})
                reports.append(report)
                nursery.start_soon(self._fill, report, headers)
        return reports

    async def _fill(self, report: api.MemberReport, headers: Headers) -> None:
        name = report["node_id"]
        try:
            with trio.fail_after(_TIMEOUT_S):
                checkup = await self._get(name, b"/admin/checkup", headers, _Checkup)
                report["resources"] = checkup.resources
                report["tokens"] = checkup.tokens
                report["state_hashes"] = checkup.state_hashes
                if checkup.is_key_index_full:
                    report["is_key_index_full"] = True
        except trio.TooSlowError:
            report["error"] = "the request timed out"
        except (UpstreamError, msgspec.DecodeError) as error:
            report["error"] = str(error)

    async def _get(self, name: str, path: bytes, headers: Headers, body_type: type[_Body]) -> _Body:
        members = self._node.members
        url = members.client_urls.get(name)
        if url is None or members.network is None:
            raise UpstreamError("its URL is unknown", was_sent=False)
        response = await self.forwarder.fetch(url, path, headers, host=bracketed(members.network.host_of(name)))
        if response.status != 200:
            raise UpstreamError(f"it responded with status {response.status}", was_sent=True)
        if dict(response.headers).get(b"ayder-node") != name.encode():  # for example, the URL is that of a load balancer
            raise UpstreamError("its URL leads to another node", was_sent=True)
        return msgspec.json.decode(response.body, type=body_type)
