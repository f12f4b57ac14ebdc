"""Describes why Ray refuses to start a node, and whether another attempt could succeed."""

import re
from typing import Final, NamedTuple

MAY_PASS: Final = 1
BAD_OPTION: Final = 2
REFUSED: Final = 78
VERSION_MISMATCH: Final = "Version mismatch"


class StartFailure(NamedTuple):
    """The exit code of ``node_process``, and its reason in one line."""

    code: int
    reason: str


def failure_of(error: Exception) -> StartFailure:
    """Classify an error of `ray start`. Classes are compared by name, so that Ray need not be imported."""
    kinds, text = {kind.__name__ for kind in type(error).__mro__}, " ".join(str(error).split())
    if "AuthenticationError" in kinds:
        return StartFailure(REFUSED, "Ray's head refuses this machine's token: copy ~/.ray/auth_token from the head's machine")
    if VERSION_MISMATCH in text:
        return StartFailure(REFUSED, mismatch_in_words(text))
    if format_message := getattr(error, "format_message", None):  # This is an error of Click.
        text = " ".join(format_message().split())
        # Ray's own checks print their message, and raise only its template.
        return StartFailure(BAD_OPTION, "see Ray's message above" if "{}" in text else text)
    if type(error) is ValueError and "already occupied" not in text:
        return StartFailure(BAD_OPTION, text)
    return StartFailure(MAY_PASS, f"{type(error).__name__}: {text}")


def mismatch_in_words(text: str) -> str:
    """Shorten Ray's message about different versions to one line."""
    found = [f"Ray {ray} on Python {python}" for ray, python in re.findall(r"Ray: (\S+)\s+Python: (\S+)", text)]
    head, own, *_ = found if len(found) > 1 else ("one version of Ray or Python", "another")
    return f"the head runs {head}, and this machine {own}: install the same versions on all machines"
