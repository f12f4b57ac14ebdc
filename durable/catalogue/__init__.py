"""The *catalogue* of a system's actor classes, which lets the gateway and the command line call them without their code.

``entries`` defines and reads it, ``publishing`` changes it, and ``schemas`` describes a class for it. ``arguments`` checks JSON
against those descriptions, with the parser in ``exact_json``. ``calls.readable`` converts stored values to JSON.
"""
