"""All code that knows the formats of earlier releases.

Each kind of stored data has a table of numbered steps (``steps``). When a release changes a format, it gives the new format the
next number, and adds one step to that table. These modules are imported only when an earlier format is found.
"""
