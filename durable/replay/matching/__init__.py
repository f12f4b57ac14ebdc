"""Finds the record that an earlier attempt has left of a call, a one-way send, an agent's run or a wait. Pure.

``landmarks`` says where a request stands in its method, and ``call_records`` what its arguments are. ``records`` looks records
up by both, and ``matcher`` chooses one. A choice is only provisional: ``review`` checks all choices before new work begins,
and ends the attempt through its ``findings`` if it is in doubt. ``sends`` applies the same rules to one-way sends.
Waits have names, so ``waits`` needs none of this.
"""
