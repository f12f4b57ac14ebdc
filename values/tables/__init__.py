"""*Tables*: Arrow's tables, record batches and arrays, and the DataFrames and Series of pandas and Polars.

These libraries are slow to load. ``kinds`` imports none of them, and the other modules are imported when a table occurs.
"""
