"""The parts of the log cleaner. ``broker/log_cleaner.py`` assembles them and explains how they work together."""
