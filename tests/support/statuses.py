"""Complete statuses of actors, of which a test names only the keys that matter to it."""

from collections.abc import Sequence
from typing import get_args, get_origin, get_type_hints, is_typeddict

from trilogue.actors.status import SessionActorStatus, StoreStatus
from trilogue.cluster.status_types import SupervisorStatus

ROLES = {"session": SessionActorStatus, "store": StoreStatus, "supervisor": SupervisorStatus}


def actor_status(role, **fields):
    return _empty(ROLES[role]) | {"role": role} | fields


def _empty(hint):
    if is_typeddict(hint):
        return {key: _empty(one) for key, one in get_type_hints(hint).items() if key in hint.__required_keys__}
    if type(None) in get_args(hint) and get_origin(hint) is not dict:
        return None
    kind = get_origin(hint) or hint
    return [] if kind is Sequence else kind() if kind in (int, float, bool, str, list, dict) else ""
