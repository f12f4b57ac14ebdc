"""Combines the limits of all topics.

Add new fields at the end of `_LimitFields`, because pickles and positional arguments depend on the order of the fields.
"""

from dataclasses import dataclass, field

from trilogue.actors.protocol.limits.clients import _ClientLimits
from trilogue.actors.protocol.limits.control import _ControlLimits
from trilogue.actors.protocol.limits.delivery import _DeliveryLimits
from trilogue.actors.protocol.limits.gateways import _GatewayLimits
from trilogue.actors.protocol.limits.network import _NetworkLimits
from trilogue.actors.protocol.limits.operations import _OperationLimits
from trilogue.actors.protocol.limits.partitions import _PartitionLimits
from trilogue.actors.protocol.limits.units import MIB


class DeprecatedDefault(int):
    """The default of a deprecated field.

    A value of this type shows that the caller did not set the field, even after `dataclasses.replace`.
    """


@dataclass(frozen=True, init=False, repr=False, eq=False)
class _LimitFields(
    _OperationLimits, _DeliveryLimits, _ControlLimits, _GatewayLimits, _PartitionLimits, _ClientLimits, _NetworkLimits
):
    __slots__ = ()  # The bases are in reverse order, because a dataclass puts the fields of its last base first.

    # Gateways
    http_bytes_per_s: int = field(default=8 * MIB, kw_only=True)  # Byte rate limit per user, unless the token sets one.
    http_queued_max: int = field(default=1_024, kw_only=True)  # Maximum number of throttled requests per user.
    # Longest time for which a request is throttled. It is below 300 s, after which Node's `fetch` gives up.
    http_queue_ms: int = field(default=240_000, kw_only=True)
    http_member_bodies_percent: int = field(default=25, kw_only=True)  # One user's share of `http_bodies_bytes_max`.
    http_repeated_gap_ms: int = field(default=1_000, kw_only=True)  # Response delay for a repeated out-of-order request.
    http_keys_poll_ms: int = field(default=1_000, kw_only=True)  # Interval at which key files are checked for changes.
    gateway_report_ms: int = field(default=5_000, kw_only=True)  # Interval of a gateway's reports to the Supervisors.
    gateway_listed_ms: int = field(default=600_000, kw_only=True)  # How long a gateway stays listed after a report.
    gateways_listed_max: int = field(default=1_024, kw_only=True)  # Maximum number of gateways that a Supervisor lists.

    # Client submissions
    send_linger_ms: int = field(default=25, kw_only=True)  # A busy client batches `send` messages for up to this long.
    # A busy client batches `post` messages for a time proportional to the sessions with waiting messages: this long for 1,500.
    post_linger_ms: int = field(default=100, kw_only=True)

    # Deprecated
    redis_page_bytes: int = field(default=DeprecatedDefault(2 * MIB), kw_only=True)  # Has no effect.
    register_backoff_ms: int = field(default=DeprecatedDefault(10), kw_only=True)  # Base delay after a failed quorum round.
    register_backoff_longest_ms: int = field(default=DeprecatedDefault(300), kw_only=True)  # Longest delay between rounds.
