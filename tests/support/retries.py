"""What the retry of a write with an idempotency key must answer."""


def as_retried(response):
    """The first response, marked as a duplicate, including each partition's result in a batch."""
    results = [{**one, "duplicate": True} if "duplicate" in one else one for one in response.get("results", ())]
    return {**response, "duplicate": True, **({"results": results} if results else {})}
