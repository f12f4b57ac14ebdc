"""The values of numpy, pandas and HTTP libraries, except for their ``tables``."""
