"""Loopback ports that no other test gets, by the convention of `tests/rig/src/ports.rs`."""

import contextlib
import itertools
import os
import socket
from collections.abc import Iterator

LOOPBACK = "127.0.0.1"
FIRST_PORT = 20_000
BLOCK_COUNT = 120
BLOCK_SIZE = 100

# Each node takes another block, where no connection of the previous one lingers.
_block_numbers = itertools.count(os.getpid())


def binds(candidate: socket.socket, port: int) -> bool:
    try:
        candidate.bind((LOOPBACK, port))
    except OSError:
        return False
    return True


def is_free(port: int) -> bool:
    with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        return binds(tcp, port) and binds(udp, port)


@contextlib.contextmanager
def reserved_ports(count: int) -> Iterator[list[int]]:
    """A block belongs to the process that has bound its first port."""
    with socket.socket(type=socket.SOCK_DGRAM) as reservation:
        for number in itertools.islice(_block_numbers, BLOCK_COUNT):
            first = FIRST_PORT + number % BLOCK_COUNT * BLOCK_SIZE
            if binds(reservation, first):
                yield list(itertools.islice(filter(is_free, range(first + 1, first + BLOCK_SIZE)), count))
                return
    raise OSError("no block of ports is free")
