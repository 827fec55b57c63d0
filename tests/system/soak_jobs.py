"""The jobs of ``make soak``, in its two lanes. ``soak.py`` runs them."""

from typing import NamedTuple

from tests.system.other_python import supported_versions

RESUMING_PROGRAMS = ("pytest", "tests.system.damage", "tests.system.other_python")
"""The programs that use ``tests/support/resuming.py``."""


class Search(NamedTuple):
    """A job. ``{minutes}`` and ``{seed}`` in its arguments are substituted."""

    name: str
    words: str
    """The arguments after ``python -m``."""
    share: int
    """Its time in units of ``soak.SHARE_S``; 0 means that it runs once, to completion."""
    again: bool = False
    """Whether it does a fixed amount of work and is rerun with new seeds until its time is up."""
    frontends: bool = False
    """Whether every node gets two frontends (``tests/support/frontends.py``)."""
    more_examples: bool = True
    """Whether property tests try more examples than usual. With frontends they never do."""
    subject: tuple[str, ...] = ()
    """The paths outside the ``CORE`` whose change ends its verdict too."""

    @property
    def can_resume(self) -> bool:
        """Whether it can stop between two tests."""
        return self.words.split()[0] in RESUMING_PROGRAMS


PYTEST = "pytest -q --no-header -p no:cacheprovider"
NEWER_PYTHONS = supported_versions()[1:]
IMAGE = "tests/system/test_image.py"
EXECUTABLE = "tests/system/test_executable.py"
AGING = "tests/system/aging"
SIZE = "tests/system/size/test_size.py"
IGNORE_OWN_SEARCHES = " ".join(f"--ignore={path}" for path in (IMAGE, EXECUTABLE, AGING, SIZE))
# The jobs divide the two tiers among them, so that the slow tier runs only once. `TEST_SEED` shuffles each part.
HTTP_TESTS = ("tests/http", AGING)
PROCESS_TESTS = ("tests/system/limits", "tests/system/chaos")
REST_OF_SLOW_TIER = "-m '(slow or chaos) and not (soak or extra or smoke or hypothesis)' " + " ".join(
    f"--ignore={path}" for path in (*HTTP_TESTS, *PROCESS_TESTS)
)
OTHER_SOAK_TESTS = f"{PYTEST} --numprocesses 4 -m 'soak and not chaos'"
EXTRA_CASES = "-m 'extra and not (soak or hypothesis)'"

CORE = ("ayder/raft", "ayder/storage", "ayder/kv", "ayder/broker/state", "ayder/streams/continuous")
"""A change to these ends every verdict. Any other fix needs only CI, and the jobs that have it as their subject."""
PARSERS = ("ayder/formats", "ayder/http/connection")
FRONTENDS = ("ayder/http/frontends",)
CLUSTER = ("ayder/node/cluster",)
QUERIES = ("ayder/streams",)
PACKAGING = ("constraints", "hatch_build.py", "pyproject.toml")

IN_ONE_THREAD = (
    Search("simulated clusters, fresh seeds", "tests.system.sim --minutes {minutes}", 4, subject=("ayder/broker/writing",)),
    Search(
        "simulated clusters whose disks decay",
        "tests.system.sim --decay --minutes {minutes}",
        3,
        subject=("ayder/broker/cleaning",),
    ),
    Search("simulated clusters on slow links", "tests.system.sim --links --minutes {minutes}", 1),
    Search("simulated clusters on stale directories", "tests.system.sim --restore --minutes {minutes}", 1),
    Search("every branch of the Raft rules", "tests.system.sim.branches", 0),
    # A verdict is committed, but progress is not. Together these two would take longer than a run.
    Search("other soak tests of the system", f"{OTHER_SOAK_TESTS} tests/system {IGNORE_OWN_SEARCHES}", 0),
    Search("other soak tests of the parts", f"{OTHER_SOAK_TESTS} --ignore=tests/system", 0),
    Search("aging, fresh seeds", f"{PYTEST} -m 'soak and not chaos' {AGING}", 0),
    Search("large state at full size", f"{PYTEST} -m soak {SIZE}", 0),
    Search("every cell of the damage table", "tests.system.damage", 0, subject=("ayder/broker/local_state",)),
    Search("every cell of the value table", "tests.system.values", 0, subject=("ayder/schemas",)),
    Search("HTTP and aging tests with frontends", f"{PYTEST} {' '.join(HTTP_TESTS)}", 0, frontends=True, subject=FRONTENDS),
    *(Search(f"make test on Python {version}, shuffled", f"tests.system.other_python {version}", 0) for version in NEWER_PYTHONS),
    Search("mutants of the protocol", "tests.system.sim --mutants --mutant-seconds 3", 0),
    Search("every run of three small nodes", "tests.system.sim.explore --minutes 1", 0),
    Search("disks after power cuts", "tests.storage --minutes {minutes}", 5),
    Search("parser fuzzers", f"{PYTEST} tests/fuzz", 1, True, subject=PARSERS),
    Search("malformed requests", "tests.http.test_fuzzed_requests {seed} 20000", 1, True, subject=PARSERS),
)
WHOLE_NODES = (
    Search("properties, fresh examples", f"{PYTEST} -m hypothesis", 0),
    Search("soak tests with processes", f"{PYTEST} --numprocesses 2 -m 'soak and chaos' --ignore={IMAGE}", 0),
    Search("the rest of the slow tier, shuffled", f"{PYTEST} --numprocesses 4 {REST_OF_SLOW_TIER}", 0, more_examples=False),
    Search("the cases that CI leaves out", f"{PYTEST} --numprocesses 4 {EXTRA_CASES}", 0, more_examples=False),
    Search("a plain user with an archive", "tests.system.plain_user archive", 0, subject=PACKAGING),
    Search("a plain user with the sdist", "tests.system.plain_user sdist", 0, subject=PACKAGING),
    Search("the image, built and started", f"{PYTEST} -m soak {IMAGE}", 0, subject=(*PACKAGING, "deploy/Dockerfile")),
    Search("the single executable", f"{PYTEST} -m soak {EXECUTABLE}", 0, subject=(*PACKAGING, "release/executable")),
    Search(
        "limits and chaos tests with frontends",
        f"{PYTEST} --numprocesses 2 {' '.join(PROCESS_TESTS)}",
        0,
        frontends=True,
        subject=FRONTENDS,
    ),
    Search(
        "clusters with frontends under faults", "tests.system.cluster --minutes {minutes}", 2, frontends=True, subject=FRONTENDS
    ),
    Search(
        "workers that crash while leaders die",
        f"{PYTEST} tests/system/cluster/test_queue_chaos.py",
        1,
        True,
        subject=("ayder/broker/queues", "ayder/client/workers"),
    ),
    Search("requests at each documented limit", "tests.system.limits --minutes 0 --seed {seed}", 0, subject=PARSERS),
    Search("requests that combine limits", "tests.system.limits --skip-edges --minutes {minutes} --seed {seed}", 1),
    Search("a node killed or without power", "tests.system.chaos --minutes {minutes}", 2, subject=("ayder/model",)),
    Search("clusters under faults", "tests.system.cluster --minutes {minutes}", 5, subject=CLUSTER),
    Search(
        "clusters whose threads switch anywhere",
        "tests.system.cluster --switch-threads --minutes {minutes}",
        2,
        subject=("ayder/runtime",),
    ),
    Search("leadership transfers", "tests.system.cluster.leadership_transfer --kills --minutes {minutes}", 1, subject=CLUSTER),
    Search("lost clusters and their archives", "tests.archive --minutes {minutes}", 1, subject=("ayder/archive",)),
    Search("KV clients under faults", "tests.system.cluster.kv_chaos --minutes {minutes}", 2),
    Search("queries on a node that dies", "tests.system.chaos.stream_chaos --minutes {minutes}", 1, subject=QUERIES),
    Search("queries on a node without power", "tests.system.chaos.stream_chaos --power --minutes {minutes}", 1, subject=QUERIES),
    Search("queries while leaders die", "tests.system.cluster.stream_chaos --minutes {minutes}", 2, subject=QUERIES),
)
SEARCHES = (*IN_ONE_THREAD, *WHOLE_NODES)
