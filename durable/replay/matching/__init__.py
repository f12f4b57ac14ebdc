"""Finds the record that an earlier attempt has left of a request. Pure.

``lookup`` serves calls, one-way sends, uses of handles and agents' runs, and ``call_records`` describes their arguments.
``waits`` serves sleeps and signals. A step needs neither, because its name is its subject.
"""
