"""`trilogue tokens rotate` and `retire`: add a second system token, or revoke the older one."""

from trilogue import wire
from trilogue.cluster.running.changes import request_supervisor
from trilogue.cluster.running.locate import LocatedSystem, check_system_responds
from trilogue.cluster.running.status import gather_running, record_in
from trilogue.cluster.status_types import SystemStatus


async def rotate_token(system: LocatedSystem, is_new: bool) -> bool:
    """Add a second token, or retire the older one. Return False if there was none to retire.

    Raises the errors of `request_supervisor`.
    """
    await check_system_responds(system)
    found = await gather_running(system)
    before = record_in(found)

    def is_done(status: SystemStatus) -> bool:
        # Two valid tokens prove nothing, because an earlier command may have added the second.
        now = record_in(status)
        has_changed = before is not None and now is not None and now.token_changes > before.token_changes
        return has_changed and all(one["tokens"] == (2 if is_new else 1) for one in status["actors"].values())

    await request_supervisor(system, wire.Rotate(is_new), is_done=is_done)
    return is_new or any(one["tokens"] != 1 for one in found["actors"].values())
