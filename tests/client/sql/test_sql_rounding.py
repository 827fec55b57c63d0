"""A one-off query warns about the values that its column types round."""

import pytest

from ayder.client.sql.rounding import may_have_long_numbers, rounded_fields

ROUNDED = ["12345678901234567.89", "0.123456789012345678", "9007199254740993", "-9007199254740993.0", "1e400", "1E-400"]
EXACT = ["12.50", "0.30000000000000004", "0.10000000000000001", "9007199254740992", "1.7976931348623157e308", "5e-324"]


@pytest.mark.sampled
@pytest.mark.parametrize("number", ROUNDED + EXACT)
def test_numbers_that_a_double_rounds_are_found_at_any_depth(number):
    kinds = {
        "%s": "double",
        "[1, %s]": {"list": "double"},
        '{"a":%s}': {"struct": {"a": "double"}},
        '{"b":%s}': {"map": "double"},
    }
    for template, kind in kinds.items():
        value = f'{{"id":1234567890123456789,"n":{template % number}}}'.encode()
        assert list(rounded_fields({"id": "int64", "n": kind}, [b"{}", value])) == ["n"] * (number in ROUNDED)


@pytest.mark.parametrize("number", ROUNDED)
def test_both_filters_let_a_rounded_number_through(number):
    value = f'{{"n":{number}}}'.encode()
    assert may_have_long_numbers(value)
    assert rounded_fields({"n": "double"}, [value])


@pytest.mark.slow
def test_only_fields_that_the_query_reads_get_a_warning(ayder, caplog):
    topic = ayder.topic("amounts")
    topic.create(1)
    topic.send_batch([b'{"a":1.5,"b":1.5}'] * 10_000)
    topic.send_batch([b'{"a":0.123456789012345678,"b":2.5}'])  # in the second page, whose types are already known

    ayder.sql("select sum(b) from amounts")
    assert not caplog.text
    ayder.sql("select sum(a) from amounts")
    assert "'a'" in caplog.text
    assert "0.123456789012345678" in caplog.text
