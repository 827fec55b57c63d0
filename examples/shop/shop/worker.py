"""What the billing worker and its child processes import."""

import shop.wsgi  # noqa: F401 - sets up Django
from shop import billing, checkouts, hooks, recalls  # noqa: F401
from shop.queues import tasks  # noqa: F401
