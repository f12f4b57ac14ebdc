"""A parameter server. Ray tasks compute gradients in parallel, and a durable actor applies each of them exactly once.

    python examples/parameter_server.py

The program starts a Ray of its own. Each run trains five more rounds, and continues where the last run ended or was killed.
"""

from contextlib import suppress
from dataclasses import dataclass, field

import numpy as np
import ray

from trilogue import App, SyncClient, launch, read_only
from trilogue.client import ConflictingKey

FEATURES = 100
TASKS = 4
ROUNDS = 5
LEARNING_RATE = np.float32(0.1)

app = App("training")


@app.actor
@dataclass
class ParameterServer:
    weights: np.ndarray = field(default_factory=lambda: np.zeros(0, np.float32))
    updates: int = 0

    def prepare(self, count: int) -> int:
        """Create the weights unless they exist, and return the number of updates so far."""
        if not self.weights.size:
            self.weights = np.zeros(count, np.float32)
        return self.updates

    def apply(self, gradient: np.ndarray) -> int:
        self.weights -= LEARNING_RATE * gradient  # An actor runs one call at a time, so this needs no lock.
        self.updates += 1
        return self.updates

    @read_only  # Such a call and its result are not stored, which matters if the weights are large.
    def current(self) -> np.ndarray:
        return self.weights


def load_batch(number: int) -> tuple[np.ndarray, np.ndarray]:
    """Stand in for your data set: return the inputs and the targets of a linear model."""
    inputs = np.random.default_rng(number).standard_normal((256, FEATURES), np.float32)
    return inputs, inputs @ np.linspace(-1, 1, FEATURES, dtype=np.float32)


@ray.remote
def train(batch: int) -> float:
    """Apply the gradient of one batch, and return the batch's loss."""
    inputs, targets = load_batch(batch)
    with SyncClient() as client:  # In a task, a client finds the system through Ray.
        server = client.actor(ParameterServer, "model")
        errors = inputs @ server.current() - targets
        # Ray may run a task again, and so may the next run of this program. With the key, the batch counts only once. A
        # repetition that has read newer weights passes another gradient, which is refused as a conflict.
        with suppress(ConflictingKey):
            server.apply.options(key=f"batch-{batch}")(inputs.T @ errors / len(errors))
    return float(np.mean(errors**2))


def main(client: SyncClient) -> None:
    first = client.actor(ParameterServer, "model").prepare(FEATURES) // TASKS
    for number in range(first, first + ROUNDS):
        losses = ray.get([train.remote(number * TASKS + task) for task in range(TASKS)])
        print(f"round {number + 1}: loss {np.mean(losses):.3g}", flush=True)
    print(f"the model has {app.state(client, 'ParameterServer/model').updates} updates")


if __name__ == "__main__":
    # To use your own cluster, call `ray.init()` first.
    with launch(partitions=1, data="example-data/parameter_server"), app.start(), SyncClient() as client:
        main(client)
