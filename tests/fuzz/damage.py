"""Strategies that the parser fuzzers share."""

from __future__ import annotations

from hypothesis import strategies as st

JSON_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(1 << 63), 1 << 63) | st.text('ab"\\\n{}[],é😀 ', max_size=4),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text('a"}\\', max_size=2), inner, max_size=3),
    max_leaves=5,
)


def joined(*pieces, max_size=14):
    """Sequences of a grammar's own tokens, which get much further into a parser than random bytes."""
    return st.lists(st.sampled_from(pieces), max_size=max_size).map(pieces[0][:0].join)


@st.composite
def damaged(draw, originals, insertions=st.binary(max_size=3)):
    """A valid input in which up to three places were overwritten, removed or extended."""
    data = draw(originals)
    for _ in range(draw(st.integers(1, 3))):
        at = draw(st.integers(0, len(data)))
        data = data[:at] + draw(insertions) + data[at + draw(st.integers(0, 3)) :]
    return data
