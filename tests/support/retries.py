"""The expected response to a retried write with an idempotency key."""


def as_retried(response):
    """Return the first response marked as a duplicate, including each partition's result in a batch."""
    results = [{**one, "duplicate": True} if "duplicate" in one else one for one in response.get("results", ())]
    return {**response, "duplicate": True, **({"results": results} if results else {})}
