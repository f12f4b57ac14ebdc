"""`make figures`: measures everything that docs/reference/benchmarks.md shows, and writes its tables and plots.

``runs`` lists and runs the measurements, ``tables`` turns their results into Markdown, and ``pages`` puts that between the
markers of the pages. A measuring script passes its result to `report_figures`.
"""

import json

RESULT_MARK = "figures: "


def report_figures(**figures: object) -> None:
    """Print a measuring script's result. Call this only after all checks, because it marks the result as verified."""
    print(f"\n{RESULT_MARK}{json.dumps(figures)}", flush=True)
