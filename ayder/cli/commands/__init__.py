"""The commands of the CLI, one module each. ``cli/registry.py`` maps command names to these modules."""
