"""Traffic that runs through divisions of the partitions, and its checker."""
