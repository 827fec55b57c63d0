"""The rows of tasks and workflows."""

import pytest

from ayder.client.tasks import TaskFailed, Tasks
from ayder.client.tasks.worker import WorkerOptions, run_worker
from tests.support.soak import in_soak
from tests.support.waiting import LONG_LEASE_S
from tests.system.lost_responses.table import row


class Application:
    def __init__(self, cell):
        self.cell = cell
        self.tasks = tasks = Tasks(cell.name, cell.direct)

        @tasks.task(name="note")
        def note(value, *_):
            cell.started.append(value)
            return value

        @tasks.task(name="fail", retry_on=(), on_failure=note)
        def fail():
            raise ValueError

        @tasks.workflow(name="flow")
        def flow():
            first = note.enqueue("a").get()
            return note.enqueue(first + tasks.wait_for_event("go", timeout=LONG_LEASE_S)).get()

        self.note = note
        self.fail = fail
        self.flow = flow
        tasks.deploy()
        tasks.client = cell.client

    def unfinished(self):
        return list(self.cell.direct.queue(f"{self.cell.name}.default", "workers").list_jobs())

    def drain(self):
        options = WorkerOptions(concurrency=2, processes=False, lease=LONG_LEASE_S, statistics=False, drain=True)
        run_worker(lambda: self.tasks.store, [], options, signals=False)

    def check(self, started):
        self.cell.proxy.deliver()
        assert sorted(self.cell.started) == started
        assert self.unfinished() == []


@pytest.mark.parametrize(("option", "started"), [(None, "ab"), in_soak("unique", "a"), in_soak("debounce", "b")])
@row()
def test_a_task_runs_once(cell, caplog, option, started):
    application = Application(cell)
    task = application.note.using(**{option: "x"}) if option else application.note
    task.enqueue("a")
    result = task.enqueue("b")
    application.drain()
    application.check(list(started))
    assert result.get() == started[-1]
    assert "cannot acknowledge" not in caplog.text


@row(in_ci=())
def test_a_failure_is_handled_once(cell):
    application = Application(cell)
    result = application.fail.enqueue()
    application.drain()
    application.check(["fail"])
    with pytest.raises(TaskFailed):
        result.get()


@row(in_ci=(), max_requests=64)
def test_each_step_of_a_workflow_runs_once(cell):
    application = Application(cell)
    result = application.flow.enqueue()
    application.drain()
    assert application.tasks.send_event("go", "b")
    application.drain()
    application.check(["a", "ab"])
    assert result.get() == "ab"
