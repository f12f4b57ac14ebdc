"""A placeholder for your application. Build the image with `--build-arg APP=FOLDER` to use your own `app.py`."""

from dataclasses import dataclass

from trilogue import App

app = App("counter")


@app.actor
@dataclass
class Counter:
    count: int = 0

    def add(self, amount: int = 1) -> int:
        self.count += amount
        return self.count
