"""`trilogue import`: loads an export, or a JSON Lines, Parquet or CSV file, into a running system.

``staging`` groups the validated input by session, ``copying`` decides what is missing, and ``loading`` sends that as
placements, which use only record kinds that all stores know.
"""
