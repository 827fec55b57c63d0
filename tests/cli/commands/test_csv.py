"""``ayder produce --csv`` and ``format=csv`` read a file alike."""

import pytest

from ayder.client import Client

FILES = {
    "point": 'code,volume\n414.10,"1,234,567,890"\n' + "414,1\n" * 2000 + "V58.61,2\n",
    "comma": "code;volume\n414,10;1.234.567.890\n" + "414;1\n" * 2000 + "V58.61;2\n",
}


@pytest.mark.sampled
@pytest.mark.parametrize("decimal", FILES)
def test_long_numbers_and_a_code_in_the_last_row(cli, node, decimal):
    result = cli("produce", f"cli.{decimal}", "-p", "0", "--csv", "--decimal", decimal, "-q", stdin=FILES[decimal].encode())
    with Client(node, token="dev") as client:
        path = f"/broker/topics/http.{decimal}/produce-ndjson?format=csv&decimal={decimal}&partition=0"
        response = client.api("POST", path, FILES[decimal]).json()

    assert result.code == 0
    assert "'V58.61'" in result.err
    assert "'V58.61'" in response["warning"]
    for topic in (f"cli.{decimal}", f"http.{decimal}"):
        assert cli("consume", topic, "-n", "1").documents == [
            {"code": "414.10" if decimal == "point" else "414,10", "volume": 1_234_567_890}
        ]
