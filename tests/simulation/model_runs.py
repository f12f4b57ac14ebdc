"""The seeded runs of `tests/model`, each as a function from a seed to its anomalies. A broken rule may also raise an error."""

import random
import tempfile
from pathlib import Path

import test_data_lifecycle as lifecycle
import test_random_deploys as deploys
import test_random_methods as methods
from agency_histories import History
from explore import Schedule
from one_copy_model import GrowingSchedule
from random_methods import generate


def play_log(seed: int) -> list[str]:
    Schedule(seed, "").play()
    return []


def play_one_copy(seed: int) -> list[str]:
    schedule = GrowingSchedule(seed)
    schedule.play()
    if schedule.happened["frames given up"]:
        return ["lost: frames were given up"]
    return [] if schedule.is_grown() else ["stuck: the log has not grown to three copies"]


def play_method(seed: int) -> list[str]:
    random.seed(seed)  # The product draws its pauses from the global generator.
    failure = methods.first_failure(generate(seed), seed)
    return [] if failure is None else [f"{failure}\nMinimise it with: python tests/model/test_random_methods.py {seed}"]


def play_stopped_method(seed: int) -> list[str]:
    random.seed(seed)
    method, points = generate(seed), methods.stop_and_crashes(seed)
    violations, _ = methods.run(method, seed, points)
    return [f"{method} with {points}: {violation}" for violation in violations]


def play_deploys(seed: int) -> list[str]:
    random.seed(seed)
    outcome = deploys.Run(seed).play()
    return [f"{fault}\n{outcome.story}" for fault in outcome.faults]


def play_agency(seed: int) -> list[str]:
    random.seed(seed)
    return [f"{fault}\nPrint the history with: python tests/model/agency_histories.py {seed}" for fault in History(seed).play()]


def play_lifecycle(seed: int) -> list[str]:
    random.seed(seed)
    with tempfile.TemporaryDirectory() as folder:
        lifecycle.test_every_reader_agrees_with_the_model_while_data_is_deleted_copied_and_restored(seed, Path(folder))
    return []
