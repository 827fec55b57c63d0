"""A schedule that fires about every five hours and is put again, replaced, paused and recreated."""

from ayder.formats.rfc3339 import parse_time
from tests.system.aging.application import DAY_MS, HOUR_MS, Feature

PATH = "/schedules/reminder"
EVERY_MS = 5 * HOUR_MS + 7 * 60_000 + 123
"""Keeps occurrences away from whole hours, at which the clocks stop."""


class Schedules(Feature):
    async def start(self):
        await self.api("POST", "/broker/topics", {"name": "reminders", "partitions": 1})
        self.value = "first"
        self.first_offset = 0
        """The offset of the current schedule's first record."""
        self.before_pause = 0
        """The number of its occurrences before it was last paused."""
        self.missed_before_pause = 0
        self.wrong_clock_ms = 0
        """The latest time that a wrong clock has shown."""
        self.may_miss_until_ms = 0
        """A schedule that is created within a day after the clock was set back may skip to the earlier clock's time."""
        await self.put()

    def steps(self):
        return {self.put: 1, self.replace: 1, self.recreate: 0.5, self.pause_and_run: 0.5, self.wait_for_an_occurrence: 1}

    async def put(self):
        schedule = self.client.schedule("reminder")
        await schedule.put("reminders", self.value, every=EVERY_MS / 1000, catch_up=365 * DAY_MS / 1000)

    async def replace(self):
        self.value = f"value {next(self.app.numbers)}"
        await self.put()

    async def recreate(self):
        self.first_offset += (await self.caught_up())["occurrences"]
        self.before_pause = self.missed_before_pause = 0
        self.may_miss_until_ms = self.wrong_clock_ms + DAY_MS
        assert await self.client.schedule("reminder").delete()
        await self.put()

    async def pause_and_run(self):
        await self.check()
        schedule = self.client.schedule("reminder")
        paused = await schedule.pause()
        self.before_pause, self.missed_before_pause = paused["occurrences"], paused["missed"]
        await self.app.pass_time(6)
        assert (await schedule.run())["offset"] == self.first_offset + self.before_pause
        self.first_offset += 1
        assert (await schedule.resume())["occurrences"] == self.before_pause

    async def wait_for_an_occurrence(self):
        before = await self.caught_up()
        await self.app.pass_time(1 + (before["next_at_ms"] - self.now) // HOUR_MS)
        assert (await self.caught_up())["occurrences"] > before["occurrences"]
        await self.check()
        self.app.effects.add("schedules")

    async def caught_up(self):
        """Wait until nothing is due, and return the status."""
        return await self.app.wait_for(PATH, lambda status: status["paused"] or status["next_at_ms"] > self.now)

    async def time_passed(self):
        await self.caught_up()

    async def clock_set(self, change_ms):
        self.wrong_clock_ms = max(self.wrong_clock_ms, self.now)
        await self.check()

    async def check(self):
        status = await self.caught_up()
        assert await self.client.schedules() == ["reminder"]
        assert status["value"] == self.value
        latest_ms = self.now + EVERY_MS + 1000  # registering a schema advances log time, although the clocks stand still
        assert bool(status["problem"]) == (status["next_at_ms"] > latest_ms), "it waits only after a clock change"
        offset = self.first_offset + self.before_pause
        page = await self.api("GET", "/broker/topics/reminders/0/records", offset=offset, limit=10_000)
        times = [parse_time(record["headers"]["ayder-scheduled-at"]) for record in page["messages"]]
        produced, missed = status["occurrences"] - self.before_pause, status["missed"] - self.missed_before_pause
        due = range(status["next_at_ms"] - (produced + missed) * EVERY_MS, status["next_at_ms"], EVERY_MS)
        expected = [time_ms for time_ms in due if time_ms > self.may_miss_until_ms or time_ms in times]
        assert times == expected and len(times) == produced, "an occurrence is missing or repeated"
