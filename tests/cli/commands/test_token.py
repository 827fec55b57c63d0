"""``ayder token`` prints an entry that grants exactly the given scopes, and keeps the token file owner-only."""

from __future__ import annotations

from pathlib import Path

import pytest

from ayder.config.loading import load_config
from ayder.http.authentication.auth import Authenticator
from tests.cli.conftest import Cli


def test_the_entry_grants_exactly_the_given_scopes(cli: Cli, tmp_path: Path) -> None:
    file = tmp_path / "token"
    made = cli("token", "reader", "consume:orders.*", "kv:app", "--file", str(file))
    assert (made.code, made.err, file.stat().st_mode & 0o777) == (0, "", 0o600)
    token = file.read_bytes().strip()
    assert len(token) == 64 and token not in made.out
    also = cli("token", "writer")
    config = load_config({}, {}, made.out.decode() + also.out.decode())  # As if appended with >>.
    reader = Authenticator(config.auth).authenticate(b"Bearer " + token)
    assert reader.name == "reader" and reader.allows("consume", "orders.eu") and reader.allows("kv", "app")
    assert not reader.allows("produce", "orders.eu") and not reader.allows("admin")
    shown = next(word for word in also.err.split() if len(word) == 64)
    assert Authenticator(config.auth).authenticate(f"Bearer {shown}".encode()).everything


def test_an_existing_token_file_gives_the_same_entry(cli: Cli, tmp_path: Path) -> None:
    words = ("token", "reader", "--file", str(tmp_path / "token"))
    assert cli(*words).out == cli(*words).out


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["x", "consum"], "scopes: invalid scope (expected *, admin, metrics, produce:TOPIC"),
        ([""], "name: must not be empty"),
        (["x", "--file", "/absent/token"], "--file /absent/token: No such file"),
        (["x", "--file", "/dev/null"], "--file /dev/null is empty"),
    ],
)
def test_invalid_arguments_print_no_entry(words: list[str], says: str, cli: Cli) -> None:
    result = cli("token", *words)
    assert (result.code, result.out) == (2, b"") and says in result.err
