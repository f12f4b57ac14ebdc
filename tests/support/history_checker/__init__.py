"""Check a recorded test run for anomalies. The checker shares no code with the product.

``check_history(load(directory), [read_store(d) for d in stores], register=read_register(stores))`` returns the anomalies, and
must return none.
"""

from history_checker.anomalies import Anomaly, Kind, summary
from history_checker.checks import Stalls, check_history
from history_checker.history import Acked, EnqueuedMessage, Fault, History, Read, Reading, load, mark_of
from history_checker.journals import Frame, Holding, StoreContents, read_store
from history_checker.register import Ensembles, Register, ReplicaRange, read_register
from history_checker.truth import Stored, Truth, truth_of

__all__ = [
    "check_history", "load", "read_store", "read_register", "summary", "mark_of", "truth_of",
    "Anomaly", "Kind", "Stalls",
    "History", "EnqueuedMessage", "Acked", "Read", "Reading", "Fault",
    "StoreContents", "Holding", "Frame", "Register", "Ensembles", "ReplicaRange", "Truth", "Stored",
]  # fmt: skip
