"""A data centre with a network of its own, and the office's line to it. Nothing here touches this machine's network."""

import contextlib
import ctypes
import os
import random
import select
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field

from ports import LOOPBACK

CLONE_NEWNET = 0x40000000
OWN_NETWORK = "POMONA_BENCH_OWN_NETWORK"
# The headers of IP and UDP, which a line carries too.
HEADER_BYTES = 28
MAX_DATAGRAM_BYTES = 1500 - HEADER_BYTES
IDLE_POLL_S = 0.1
_libc = ctypes.CDLL(None, use_errno=True)

Address = tuple[str, int]


def restart_in_own_network() -> None:
    """Runs this program again as the root of new namespaces, which needs no root outside."""
    if OWN_NETWORK not in os.environ:
        command = ["unshare", "--map-root-user", "--net", sys.executable, "-B", *sys.argv]
        os.execvpe(command[0], command, os.environ | {OWN_NETWORK: "1", "PATH": f"{os.environ['PATH']}:/usr/sbin"})

    _start_loopback()


def _start_loopback() -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def _check(result: int) -> None:
    if result != 0:
        raise OSError(ctypes.get_errno(), "cannot change the network namespace")


def _present_namespace(stack: contextlib.ExitStack) -> int:
    descriptor = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    stack.callback(os.close, descriptor)
    return descriptor


@contextlib.contextmanager
def gigabit_lan() -> Iterator[None]:
    """Limits all of the office's traffic together to 1 Gbit/s, so relayed bytes count twice."""
    limit = ["tbf", "rate", "1gbit", "burst", "256kb", "latency", "10ms"]
    subprocess.run(["tc", "qdisc", "add", "dev", "lo", "root", *limit], check=True)
    try:
        yield
    finally:
        subprocess.run(["tc", "qdisc", "del", "dev", "lo", "root"], check=True)


class DataCentre:
    """Has its own loopback, so its Macs reach the office only over a `Line`."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._office = _present_namespace(stack)
        _check(_libc.unshare(CLONE_NEWNET))
        self._own = _present_namespace(stack)

        _start_loopback()
        _check(_libc.setns(self._office, CLONE_NEWNET))

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Puts the sockets and processes that this thread makes meanwhile into the data centre."""
        _check(_libc.setns(self._own, CLONE_NEWNET))
        try:
            yield
        finally:
            _check(_libc.setns(self._office, CLONE_NEWNET))


@dataclass
class Direction:
    """A rate, a queue that drops what it cannot hold, a delay, and random losses."""

    mbit_s: float
    delay_s: float
    queue_s: float
    loss: float = 0.0
    carried_bytes: int = 0
    free_at: float = 0.0
    under_way: deque[tuple[float, bytes, socket.socket, Address]] = field(default_factory=deque)
    dice: random.Random = field(default_factory=lambda: random.Random(0))

    def wait_s(self) -> float:
        """Returns how long anybody's packet would now wait in the queue."""
        return max(0.0, self.free_at - time.monotonic())

    def take(self, datagram: bytes, through: socket.socket, to: Address) -> None:
        if len(datagram) > MAX_DATAGRAM_BYTES or self.wait_s() > self.queue_s or self.dice.random() < self.loss:
            return

        size = len(datagram) + HEADER_BYTES
        self.carried_bytes += size
        self.free_at = max(self.free_at, time.monotonic()) + size * 8 / (self.mbit_s * 1e6)
        self.under_way.append((self.free_at + self.delay_s, datagram, through, to))

    def deliver(self) -> float:
        """Sends what is due, and returns the seconds until the next datagram is."""
        while self.under_way and self.under_way[0][0] <= time.monotonic():
            _, datagram, through, to = self.under_way.popleft()
            through.sendto(datagram, to)

        return max(0.0, self.under_way[0][0] - time.monotonic()) if self.under_way else IDLE_POLL_S


class Line:
    """Lets the data centre reach the coordinator's port, through the office's router. `up` leaves the office."""

    def __init__(self, far: DataCentre, port: int, up: Direction, down: Direction, stack: contextlib.ExitStack) -> None:
        self.up, self.down = up, down
        self._coordinator = (LOOPBACK, port)
        self._has_ended = threading.Event()
        # The router's port for each far client, as a NAT has.
        self._mappings: dict[Address, socket.socket] = {}

        with far.entered():
            self._far = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
            self._far.bind(self._coordinator)

        thread = threading.Thread(target=self._run)
        thread.start()
        stack.callback(thread.join)
        stack.callback(self._has_ended.set)

    def set_loss(self, share: float) -> None:
        self.up.loss = self.down.loss = share

    def _run(self) -> None:
        clients: dict[socket.socket, Address] = {}
        while not self._has_ended.is_set():
            pause_s = min(self.up.deliver(), self.down.deliver())
            for ready in select.select([self._far, *clients], [], [], pause_s)[0]:
                datagram, sender = ready.recvfrom(1 << 16)
                if ready is not self._far:
                    self.up.take(datagram, self._far, clients[ready])
                    continue

                if sender not in self._mappings:
                    self._mappings[sender] = socket.socket(type=socket.SOCK_DGRAM)
                    clients[self._mappings[sender]] = sender
                self.down.take(datagram, self._mappings[sender], self._coordinator)

        for mapping in clients:
            mapping.close()
