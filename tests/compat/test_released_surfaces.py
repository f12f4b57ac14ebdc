"""The snapshot keeps the promises of each release's own snapshot, so editing it cannot hide a break from `test_surface.py`."""

import pytest

import releases
from public_surface import breaks, snapshot

pytestmark = pytest.mark.part("gate")

WITHOUT_SNAPSHOT = (releases.FIRST, releases.PREVIOUS)


@pytest.mark.parametrize("release", [one for one in releases.PROGRAMS if one not in WITHOUT_SNAPSHOT])
def test_the_snapshot_has_every_promise_of_the_release(release):
    promised = {*releases.git("show", f"{release}:tests/compat/surface.txt").decode().splitlines()}
    assert breaks(promised, snapshot()) == []
    assert [line for line in promised - snapshot() if line.startswith("json ")] == []
