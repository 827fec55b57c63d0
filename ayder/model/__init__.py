"""Values that every other package uses: records, runs, commands, log entries, errors. Nothing here waits or does I/O."""
