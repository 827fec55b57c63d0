"""Asks the other members for their figures, so that a client such as ``ayder doctor`` needs to reach only one node.

The requests carry the client's token, and go to the same URLs as forwarded requests.
"""

from __future__ import annotations

from contextlib import suppress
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


def _token_of(request: Request) -> Headers:
    token = request.header(b"authorization")
    return () if token is None else ((b"authorization", token),)


@attrs.define(eq=False)
class MemberReports:
    _node: Node
    forwarder: Forwarder = attrs.field(init=False)
    """Set once the application has been created."""

    async def collect(self, request: Request) -> list[api.MemberReport]:
        """Return a report for each of the other members. One that is incomplete has an ``error``."""
        headers = _token_of(request)
        reports = []
        async with trio.open_nursery() as nursery:
            for name in sorted(self._node.peer_status()):
                report = api.MemberReport(node_id=name, error=None, resources=[], tokens=[], state_hashes={})
                reports.append(report)
                nursery.start_soon(self._fill, report, headers)
        return reports

    async def ask_all(self, request: Request, path: bytes, body_type: type[_Body]) -> dict[str, _Body | None]:
        """Return each other member's response to a GET request, or ``None`` for one that gives none."""
        responses: dict[str, _Body | None] = dict.fromkeys(sorted(self._node.peer_status()))

        async def ask(name: str) -> None:
            with trio.move_on_after(_TIMEOUT_S), suppress(UpstreamError, msgspec.DecodeError):
                responses[name] = await self._get(name, path, _token_of(request), body_type)

        async with trio.open_nursery() as nursery:
            for name in responses:
                nursery.start_soon(ask, name)
        return responses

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
