"""The ``ayder`` command line.

``program.py`` looks the command up in ``names.py`` and imports only that command's module, which keeps start-up fast.
``commands.py`` parses its arguments, runs it and maps the outcome to an exit code. Client commands reach a node through
``node.py``, which wraps the Python client; ``serving.py`` has the commands that run a node or work on its files.
"""
