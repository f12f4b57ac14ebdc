"""The benchmarks. Every rate is shown together with the verification result of the same run.

A command (``cli``) calls the function of the same name in ``scenarios``. That function starts a system, and describes what to
measure as a `Scenario`. One runner (``harness.runner``) measures every scenario. Its clients are subprocesses (``load``), which
end by reading everything back for one checker (``load.checker``). The function then chooses the figures, and one report
(``output``) prints, writes and plots them. ``peers`` has the systems that trilogue is compared with.
"""
