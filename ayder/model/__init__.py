"""Value types shared by all other packages: records, runs, commands, log entries and errors.

Records are encoded into runs, runs and other commands are packed into blocks, and a block is the payload of a log entry.
Nothing in this package blocks or performs I/O.
"""
