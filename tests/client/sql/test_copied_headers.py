"""The client and the node may not import each other, so each has the rule for the headers of a copy."""

from ayder.client import Record
from ayder.client.sql.pipeline.output import _copied_headers
from ayder.model import copied_headers as node


def test_a_pipeline_keeps_the_headers_that_a_query_keeps():
    left_out = [*node._NOT_COPIED, *node._PREFIXES_NOT_COPIED]
    names = [form for name in left_out for form in (name, name.upper(), name[:-1], f"{name}x", f"x{name}")]
    kept = [name for name, _ in node.copied_headers((name, b"") for name in names)]
    assert list(_copied_headers(Record("t", 0, 0, 0, b"", b"", dict.fromkeys(names, "")))) == list(dict.fromkeys(kept))
