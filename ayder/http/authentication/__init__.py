"""A client's identity: its token and scopes, whether its request is local, and how much each token has sent.

Read ``auth.py`` first. ``http/access`` builds on this package, and decides what each endpoint requires.
"""
