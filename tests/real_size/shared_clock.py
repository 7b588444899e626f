"""Clusters whose devices and clients share one modelled clock.

The clock waits for the slowest busy engine, so a busy host makes a case longer, but hardly changes its figures.
"""

import contextlib
import mmap
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace

from fleet import Fleet, Machine, started
from node import Product

# These two are as in `device/shared_clock.cpp`.
FILE_BYTES = 4096
UNPACED_SPEED = 100
# Modelled time by which the clock may be ahead of a busy device.
MAX_LAG_S = 0.25
TICK_S = 0.01


class SharedClock:
    def __init__(self, memory: mmap.mmap, devices: int) -> None:
        self._values = memoryview(memory).cast("d")
        self._devices = range(2, 2 + 2 * devices, 2)
        self.speed = UNPACED_SPEED

    @property
    def now(self) -> float:
        return self._values[0]

    @property
    def speed(self) -> float:
        """At most so many modelled seconds pass in a real one."""
        return self._values[1]

    @speed.setter
    def speed(self, speed: float) -> None:
        # Unpaced devices are ahead of the clock.
        if self.speed >= UNPACED_SPEED:
            self._values[0] = max(self.now, *(self._values[device] for device in self._devices))
        self._values[1] = speed

    def run(self, has_ended: threading.Event) -> None:
        last = time.monotonic()
        while not has_ended.wait(TICK_S):
            wall = time.monotonic()
            ends = [self._values[device] + MAX_LAG_S for device in self._devices if self._values[device + 1]]
            self._values[0] = max(self.now, min([self.now + self.speed * (wall - last), *ends]))
            last = wall

    def pause(self, seconds: float) -> None:
        end = self.now + seconds
        deadline = time.monotonic() + 10 * seconds + 60
        while self.now < end:
            assert time.monotonic() < deadline, "the modelled time stands still"
            time.sleep(2 * TICK_S)

    def time_of(self, work: Callable[[], object]) -> float:
        began = self.now
        work()
        return self.now - began


@contextlib.contextmanager
def on_one_clock(product: Product, machines: list[Machine]) -> Iterator[tuple[Fleet, SharedClock]]:
    """The clock is unpaced until the caller sets its speed."""
    with tempfile.NamedTemporaryFile() as file:
        file.truncate(FILE_BYTES)
        clock, has_ended = SharedClock(mmap.mmap(file.fileno(), FILE_BYTES), len(machines)), threading.Event()
        paced = [
            replace(machine, variables=machine.variables | {"PACE_FILE": file.name, "PACE_INDEX": str(index)})
            for index, machine in enumerate(machines)
        ]

        threading.Thread(target=clock.run, args=[has_ended], daemon=True).start()
        try:
            with started(product, paced, 1) as fleet:
                yield fleet, clock
        finally:
            has_ended.set()
