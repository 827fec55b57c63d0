import pytest

from tests.support.postgresql import postgresql, programs


@pytest.fixture
def database():
    found = programs()
    if found is None:
        pytest.skip("PostgreSQL is not installed: initdb and psql are needed")
    with postgresql(found) as server:
        yield server
