"""The journal of an unfinished event: its steps and awaited calls, and how a later attempt repeats them."""
