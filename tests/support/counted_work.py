"""Measures work as executed lines of Python, which, unlike time, do not depend on the machine's load."""

import sys


def lines_run(work, *arguments):
    """Call `work` with the arguments, and return how many lines this thread has executed meanwhile."""
    lines = 0

    def count(_frame, event, _argument):
        nonlocal lines
        lines += event == "line"
        return count

    before = sys.gettrace()
    sys.settrace(count)
    try:
        work(*arguments)
    finally:
        sys.settrace(before)
    return lines
