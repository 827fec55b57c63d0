"""Cases for schedules. None of them fires during the run, so that the visible state changes only with requests."""

from tests.system.limits.generator import KIB, NAME, OneOf, Range, Request, case

TEN_YEARS_MS = 10 * 366 * 86_400_000


@case(
    "PUT /schedules/{name}",
    name=Range(NAME, 8),
    every_ms=Range(TEN_YEARS_MS, 86_400_000),
    catch_up_ms=Range(TEN_YEARS_MS, 0, minimum=0),
    size=OneOf(1, 63 * KIB),
)
def put_schedule(api, name, every_ms, catch_up_ms, size):
    path = f"/schedules/{api.name(name)}"
    body = {"topic": api.shared_topic(), "value": "v" * size, "every_ms": every_ms, "catch_up_ms": catch_up_ms}

    def verify(_response):
        assert api.get(path)["value"] == body["value"]
        api.ok("DELETE", path)

    return Request(path, body, watch=("/schedules",), verify=verify)


@case("DELETE /schedules/{name}", name=Range(NAME, 8))
def delete_schedule(api, name):
    schedule = api.name(min(name, NAME))
    api.ok("PUT", f"/schedules/{schedule}", {"topic": api.shared_topic(), "value": "v", "every_ms": TEN_YEARS_MS})
    return Request(f"/schedules/{schedule.ljust(name, '_')}", watch=("/schedules",))


def _control(api, name, verb, watch=("/schedules",)):
    schedule = api.name(min(name, NAME))
    api.ok("PUT", f"/schedules/{schedule}", {"topic": api.shared_topic(), "value": "v", "every_ms": TEN_YEARS_MS})
    if verb == "resume":
        api.ok("POST", f"/schedules/{schedule}/pause")
    return Request(f"/schedules/{schedule.ljust(name, '_')}/{verb}", watch=watch)


@case("POST /schedules/{name}/pause", name=Range(NAME, 8))
def pause_schedule(api, name):
    return _control(api, name, "pause")


@case("POST /schedules/{name}/resume", name=Range(NAME, 8))
def resume_schedule(api, name):
    return _control(api, name, "resume")


@case("POST /schedules/{name}/run", name=Range(NAME, 8))
def run_schedule(api, name):
    return _control(api, name, "run", watch=(f"/broker/topics/{api.shared_topic()}",))
