"""Segments, the files of the log: their formats, sealing, compaction, look-ups and verification."""
