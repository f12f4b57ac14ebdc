"""`trilogue import`: loads an export, or a JSON Lines, Parquet or CSV file, into a running system."""
