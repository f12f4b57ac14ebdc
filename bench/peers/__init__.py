"""The systems that `bench peers` and `bench calls` compare trilogue with.

``peer`` defines what a log system provides. Each other system has one file with its servers and its client. Client libraries
are optional, so they are imported only where they are used.
"""
