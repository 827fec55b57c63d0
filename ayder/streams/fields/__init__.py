"""Operations on one decoded record: field paths, filters, projections, group keys and event time.

Read ``expressions.py`` first.
"""
