"""The write path: everything that happens to a command from its submission until its waiter has the result.

Read ``proposals.py`` first. It admits commands, and collects them in a ``pending_block.py`` while the previous block is being
written. Other components submit their commands through ``proposer.py``. Topic rules, transactions, retries and feature levels
belong here too. Whatever decides a command's outcome belongs in ``broker/state``.
"""
