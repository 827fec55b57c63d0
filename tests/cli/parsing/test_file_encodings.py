"""Commands accept files in the encodings that editors, shells and spreadsheets produce."""

from __future__ import annotations

from pathlib import Path

import pytest

from ayder.cli.exit_codes import UsageError
from ayder.cli.remote.targets import read_token
from tests.cli.conftest import Cli

pytestmark = pytest.mark.usefixtures("node")


@pytest.mark.slow
def test_csv_rows_become_records(cli: Cli) -> None:
    table = b"item;price\r\ntea;12,50\r\nsofa;1.250,00\r\n"
    assert cli("produce", "table", "-p", "0", "--csv", "--batch", "1", stdin=table).err == "2 records to table\n"
    assert cli("consume", "table").out == b'{"item":"tea","price":12.50}\n{"item":"sofa","price":1250.00}\n'


def test_an_ambiguous_csv_file_is_not_stored(cli: Cli) -> None:
    table = b"item;price\r\nsofa;1.250\r\n"
    refused = cli("produce", "open", "-p", "0", "--csv", stdin=table)
    assert refused.code == 2
    assert "line 2: 'price' is 1.250" in refused.err and "--decimal comma" in refused.err
    assert cli("produce", "open", "-p", "0", "--csv", "--decimal", "comma", stdin=table).code == 0
    assert cli("consume", "open").out == b'{"item":"sofa","price":1250}\n'
    assert cli("produce", "open", "--csv", "a;b").code == 2
    assert cli("produce", "open", "--decimal", "comma", "a;b").code == 2


def test_schema_files_saved_on_windows(cli: Cli, tmp_path: Path) -> None:
    schema = tmp_path / "ORDER.AVSC"
    schema.write_text('{"type":"record","name":"Order","fields":[{"name":"käufer","type":"int"}]}'.replace("ä", "ae"), "utf-16")
    assert cli("schema", "put", "windows", str(schema)).code == 0
    refused = cli("schema", "put", "windows", str(tmp_path / "order.avdl"))
    assert refused.code == 2 and "idl2schemata" in refused.err


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_token_file_saved_by_powershell(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "token"
    path.write_text("secret\r\n", encoding)
    assert read_token(str(path)) == "secret"
    path.write_text("two words", encoding)
    with pytest.raises(UsageError, match="on one line"):
        read_token(str(path))


def test_a_query_in_a_file_keeps_its_numbers(cli: Cli, tmp_path: Path) -> None:
    assert cli("produce", "exact", "-p", "0", stdin=b'{"n":12345678901234567.89}\n{"n":12345678901234567.9}\n').code == 0
    query = tmp_path / "query.json"
    query.write_text(
        '{"source":{"topic":"exact","partition":0},"transform":{"emit_rows":9},'
        '"filter":{"field":"n","op":"eq","value":12345678901234567.89}}',
        "utf-8-sig",
    )
    assert cli("query", "-F", str(query)).out == b'{"n":12345678901234567.89}\n'
    assert cli("query", "exact where n = 12345678901234567.89").out == b'{"n":12345678901234567.89}\n'
    query.write_text('{"value":NaN}')
    refused = cli("query", "-F", str(query))
    assert refused.code == 2 and "use null" in refused.err
