"""Exports session histories as Parquet files (`trilogue export`) and as Ray datasets (`read_sessions`)."""
