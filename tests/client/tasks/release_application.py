"""An application whose old code runs on release 0.8.0. As a program, it drains some queues with that code."""

import sys
from dataclasses import make_dataclass
from types import SimpleNamespace

from ayder.client.tasks import TaskFailed, Tasks, current_job
from ayder.client.tasks.worker import WorkerOptions, run_worker


def declare(tasks, *, is_new):
    """In the old code, ``ship`` and ``bank`` fail. Every step that succeeds is appended to ``ran``."""
    app = SimpleNamespace(ran=[])
    order_class = make_dataclass("Order", [("number", int), *[("coupon", str, "")] * is_new])

    def step(name, *, fails=False, **options):
        def run(run, order: order_class | str = ""):
            if fails:
                raise OSError(name)
            app.ran.append((run, name))
            return current_job().record.offset

        return tasks.task(run, name=name, retry_on=(), typed=True, **options)

    pay, mail = step("pay"), step("mail", queue="mail")
    ship, bank = step("ship", fails=not is_new), step("bank", fails=not is_new)
    refund = step("refund", **{"compensates": True} if is_new else {})

    @tasks.workflow(name="order")
    def order(run):
        if run == "fallback":
            bank.enqueue(run).state()
        if run == "waiting":
            tasks.wait_for_event("paid", timeout=3600)
        argument = {"own id": current_job().result_id, "changed": str(is_new)}.get(run, order_class(1))
        payments = [pay.enqueue(run, argument).get() for _ in range(2)]
        if run in ("half done", "waiting"):
            (mail.enqueue(run=run) if is_new else mail.enqueue(run)).get()
        try:
            ship.enqueue(run).get()
        except TaskFailed:
            if run == "refunded":
                refund.enqueue(run)
            raise
        return payments

    app.order = order
    app.outer = tasks.workflow(lambda run: (order.enqueue(run=run) if is_new else order.enqueue(run)).get(), name="outer")
    return app


if __name__ == "__main__":
    old = Tasks(sys.argv[1])
    assert not hasattr(old, "sleep"), "this is not the earlier release"
    declare(old, is_new=False)
    run_worker(lambda: old.store, sys.argv[2:], WorkerOptions(1, processes=False, drain=True))
