"""A backend for Django's Tasks API, and an app with the commands ``ayder_deploy`` and ``ayder_worker``.

Read ``backend.py`` first.
"""

from ayder.client.django.backend import Backend

__all__ = ["Backend"]
