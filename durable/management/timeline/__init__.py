"""An actor's *timeline*: its calls with their outcomes, attempts and steps, as far as they are still stored.

``reading`` fetches the stored records, and ``building`` turns them into JSON's types. ``evidence`` decides what the
commits prove, and ``steps`` describes a call's journal.
"""
