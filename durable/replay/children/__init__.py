"""The calls to actors that one attempt awaits or starts, which are its *children*.

``awaited_calls`` returns their outcomes. Below it, ``issuing`` decides whether a call is new and sends it, and
``giving_up`` passes a stop on to it. ``handles`` serves what a method does with a call's handle.
"""
