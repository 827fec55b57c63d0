"""Records which thread calls a method."""

import threading


def calls_of(monkeypatch, kind, method):
    """A list that receives the first argument of each call, and whether it was made on the event loop."""
    calls, original = [], getattr(kind, method)

    def spy(self, first, *rest, **options):
        calls.append((first, threading.current_thread() is threading.main_thread()))
        return original(self, first, *rest, **options)

    monkeypatch.setattr(kind, method, spy)
    return calls
