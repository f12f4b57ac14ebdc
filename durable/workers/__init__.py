"""What runs handlers and durable actors.

``dispatcher`` and ``partition_progress`` have the rules for sessions, and ``effects`` defines their inputs and outputs.
``scheduling`` decides which call runs next.
``worker`` follows the feed and executes the effects. ``handler_call`` runs a handler on its events, and ``call_tasks``
supervises the calls that can suspend.
"""

from trilogue.durable.workers.failure_log import bound_failure_logs

bound_failure_logs()
