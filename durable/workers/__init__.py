"""What runs handlers and durable actors.

``rules`` is pure: it decides which call runs next, and what to write. ``worker`` is its shell, which follows the feed and
executes the effects. The other modules serve that shell.
"""

from trilogue.durable.workers.failure_reports import bound_failure_logs

bound_failure_logs()
