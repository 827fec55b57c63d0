"""Whether a job that is interrupted or cancelled uses an attempt."""

import uuid

import anyio
import pytest

from ayder.client import AsyncClient


@pytest.fixture(params=["none", "partition"])
def queue(ayder, request):
    name = uuid.uuid4().hex
    ayder.topic(name).send("v")
    queue = ayder.queue(name, name)
    queue.configure(order=request.param, max_attempts=1, dead_letter=f"{name}.dead")
    return queue


def assert_outcome(queue, *, is_released):
    assert queue.info()["dead"] == (not is_released)
    attempts = []
    for job in queue.jobs(follow=False, worker="w"):
        with job:
            attempts.append(job.attempt)
    assert attempts == ([1] if is_released else [])


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("error", "is_released"), [(KeyboardInterrupt(), True), (SystemExit(), True), (SystemExit(143), True), (SystemExit(1), False)]
)
def test_a_shutdown_uses_no_attempt(queue, error, is_released):
    with pytest.raises(type(error)), next(queue.jobs(worker="w")):
        raise error
    assert_outcome(queue, is_released=is_released)


@pytest.mark.sampled
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("is_released", [False, True])
def test_cancellation_uses_an_attempt_unless_the_job_is_released(ayder_node, queue, backend, is_released):
    async def main():
        async with AsyncClient(ayder_node.url) as client:
            with anyio.CancelScope() as scope:
                async for job in client.queue(queue.topic, queue.group).jobs(worker="w"):
                    async with job:
                        if is_released:
                            job.release()
                        scope.cancel()
                        await anyio.sleep_forever()

    anyio.run(main, backend=backend)
    assert_outcome(queue, is_released=is_released)
