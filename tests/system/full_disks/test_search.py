"""S-9 for drawn combinations of what fills the disks, and of what goes on while they are full.

Nothing that was acknowledged is ever lost. Within the limits that the runbook states, these invariants also hold:

* Deleting what filled the disks lets writes of that kind resume, and the error and the doctor advise that deletion.
* A trim is committed even after large batches, or after a member was down while the disks filled.
* A short absence needs no snapshot, and an emptied member whose disk fits the data needs at most two.
* Waiting jobs keep their attempts and results. Each leader, ``queue resume`` or new fill may cost one round of jobs.

``TEST_SEED=7 pytest -m soak tests/system/full_disks`` runs new seeds.
"""

import pytest

from tests.support.soak import in_soak
from tests.system.full_disks.cluster import small_cluster
from tests.system.full_disks.episodes import Run
from tests.system.full_disks.scenario import draw

pytestmark = pytest.mark.slow


@pytest.fixture
def no_background_log_cleaning():
    """Override the fixture of that name, because the log cleaner is what resumes writes."""


@pytest.mark.parametrize("seed", [*range(20), *map(in_soak, range(100, 200))])
async def test_a_full_disk_costs_nothing_and_has_a_way_out(tmp_path, seed):
    scenario = draw(seed)
    print(f"seed {seed}: {scenario}")
    async with small_cluster(tmp_path, scenario) as cluster:
        await Run(cluster, scenario, seed).run()
