"""Measures rented Macs behind an office's uplink: 20 Mbit/s, 60 ms and a queue of 500 ms."""

import contextlib
import functools
import http.server
import json
import random
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import models
from fleet import LAYER_DIVISOR, M4, Fleet, Machine, minis, part_of_9b, started
from fleet_loads import as_job
from node import MODEL, Node, Product
from ports import LOOPBACK
from sites import DataCentre, Direction, Line
from throughput import Figures, short_lines

UP_MBIT_S, DOWN_MBIT_S = 20, 100
ROUND_TRIP_S, QUEUE_S = 0.06, 0.5
OUTAGE_S = 120
BETWEEN_COPIES_S = 10
LOSSY_ROUND_TRIP_S, LOSS, LOSSY_S = 0.1, 0.01, 40
SAMPLE_INTERVAL_S = 0.05
# Modelled time and the line are both this much faster than the wall's clock.
JOB_SPEEDUP = 2
PUBLIC_NAME, COMMIT, HUB_PORT = "team/public", "c" * 40, 8080
# A copy needs no simulated Mac, which reads only the start of weights. Both sites have a hub at this address.
COPYING = {"POMONA_ENGINE": "echo", "LD_PRELOAD": "", "HF_ENDPOINT": f"http://{LOOPBACK}:{HUB_PORT}"}


@dataclass(frozen=True)
class Office:
    fleet: Fleet
    far: DataCentre
    line: Line
    stack: contextlib.ExitStack

    def rent(self, machine: Machine) -> str:
        """Adds a Mac in the data centre, and returns its name."""
        with self.far.entered():
            self.fleet.add(machine)

        name = list(self.fleet.nodes)[-1]
        self.fleet.first.wait_until(
            f"{name} reports", lambda: any(node["name"] == name and node["report"] for node in self.fleet.json("nodes"))
        )
        return name


@contextlib.contextmanager
def office(product: Product, first: Machine, round_trip_s: float = ROUND_TRIP_S, speedup: float = 1) -> Iterator[Office]:
    def direction(mbit_s: float) -> Direction:
        return Direction(mbit_s * speedup, round_trip_s / 2 / speedup, QUEUE_S / speedup)

    with contextlib.ExitStack() as stack:
        fleet, far = Fleet(product, speedup / LAYER_DIVISOR, stack), DataCentre(stack)
        fleet.add(first)
        line = Line(far, fleet.first.quic_port, direction(UP_MBIT_S), direction(DOWN_MBIT_S), stack)
        try:
            yield Office(fleet, far, line, stack)
        except Exception as error:
            error.add_note(list(fleet.nodes.values())[-1].log()[-2000:])
            raise


def write_model(folder: Path, seed: str = "") -> int:
    """Writes a model of about 100 MB, and returns its bytes."""
    models.of_shape(models.tiny().config | {"intermediate_size": 1 << 20}).write(folder)

    # A resumed copy would find chunks of zeros in its holes, and never ask for them.
    weights = folder / "model.safetensors"
    with weights.open("r+b") as file:
        start = file.seek(8 + int.from_bytes(file.read(8), "little"))
        file.write(random.Random(seed).randbytes(weights.stat().st_size - start))

    return sum(file.stat().st_size for file in folder.iterdir())


class QuietFiles(http.server.SimpleHTTPRequestHandler):
    def handle(self) -> None:
        # A pull first reads only the header of its weights.
        with contextlib.suppress(ConnectionError):
            super().handle()

    def log_message(self, format: str, *args: object) -> None:
        pass


def serve_hub(root: Path, stack: contextlib.ExitStack) -> None:
    server = http.server.ThreadingHTTPServer((LOOPBACK, HUB_PORT), functools.partial(QuietFiles, directory=str(root)))
    threading.Thread(target=server.serve_forever).start()
    stack.callback(server.server_close)
    stack.callback(server.shutdown)


def publish(site: Office) -> int:
    """Has the office pull a model from a hub that the data centre reaches too. Returns its bytes."""
    root = Path(site.stack.enter_context(tempfile.TemporaryDirectory()))
    files = root / PUBLIC_NAME / "resolve" / COMMIT
    size = write_model(files)

    summary = root / "api/models" / PUBLIC_NAME / "revision/main"
    summary.parent.mkdir(parents=True)
    siblings = [{"rfilename": file.name, "size": file.stat().st_size} for file in files.iterdir()]
    summary.write_text(json.dumps({"sha": COMMIT, "private": False, "siblings": siblings}))

    serve_hub(root, site.stack)
    with site.far.entered():
        serve_hub(root, site.stack)
    site.fleet.first.command("pull", PUBLIC_NAME)
    return size


def import_model(node: Node, name: str = MODEL) -> int:
    """Gives the office a model that no hub has, and returns its bytes."""
    source = node.folder / "sources" / name
    size = write_model(source, seed=name)
    node.command("pull", str(source), "--name", name)
    return size


def line_figures(size: int, seconds: float, waits: list[float]) -> Figures:
    return {
        "share": size * 8 / seconds / (UP_MBIT_S * 1e6),
        "median wait, ms": statistics.median(waits),
        "p95 wait, ms": statistics.quantiles(waits, n=20)[-1],
        "samples": len(waits),
    }


def public_model(product: Product) -> Figures:
    with office(product, Machine("rack", M4, {}, COPYING)) as site:
        size = publish(site)
        for _ in range(3):
            site.rent(Machine("rented", M4, {}, COPYING))

        site.fleet.first.command("pull", PUBLIC_NAME, "--pool", "rented")
        return {"over the model": site.line.up.carried_bytes / size}


def copy(product: Product, outage_s: float) -> Figures:
    """Copies a model from the office with `pomona pull --node`. An outage begins when half of it is sent."""
    with ThreadPoolExecutor(1) as pool, office(product, Machine("rack", M4, {}, COPYING)) as site:
        first, up = site.fleet.first, site.line.up
        size = import_model(first)
        name = site.rent(Machine("rented", M4, {}, COPYING))

        began, before = time.monotonic(), up.carried_bytes
        pull = pool.submit(first.command, "pull", MODEL, "--node", name)
        waits, awaits_outage = [], outage_s > 0
        while not pull.done():
            time.sleep(SAMPLE_INTERVAL_S)
            waits.append(up.wait_s() * 1000)
            if awaits_outage and up.carried_bytes - before > size / 2:
                awaits_outage = False
                site.line.set_loss(1)
                time.sleep(outage_s)
                site.line.set_loss(0)

        pull.result()
        seconds, sent_mb = time.monotonic() - began, (up.carried_bytes - before) / 1e6

    assert sent_mb >= size / 1e6, f"only {sent_mb} MB have crossed the line"
    if outage_s:
        return {"sent, MB": sent_mb}
    return {"model, MB": size / 1e6, "sent, MB": sent_mb} | line_figures(size, seconds, waits)


def three_copies(product: Product) -> Figures:
    """Copies three models to three rented Macs. Each copy begins beside the queue of the earlier ones."""
    with ThreadPoolExecutor(3) as pool, office(product, Machine("rack", M4, {}, COPYING)) as site:
        first, up = site.fleet.first, site.line.up
        models_by_mac = {site.rent(Machine("rented", M4, {}, COPYING)): f"{MODEL}-{index}" for index in range(3)}
        size = sum(import_model(first, model) for model in models_by_mac.values())

        def pull_after(seconds: float, mac: str) -> None:
            time.sleep(seconds)
            first.command("pull", models_by_mac[mac], "--node", mac)

        began, before = time.monotonic(), up.carried_bytes
        pulls = [pool.submit(pull_after, index * BETWEEN_COPIES_S, mac) for index, mac in enumerate(models_by_mac)]
        waits = []
        while not all(pull.done() for pull in pulls):
            time.sleep(SAMPLE_INTERVAL_S)
            waits.append(up.wait_s() * 1000)

        for pull in pulls:
            pull.result()
        assert up.carried_bytes - before >= size, "a model has not crossed the line"
        return line_figures(size, time.monotonic() - began, waits)


def lossy_copy(product: Product) -> Figures:
    with office(product, Machine("rack", M4, {}, COPYING), LOSSY_ROUND_TRIP_S) as site:
        first, up = site.fleet.first, site.line.up
        import_model(first)
        name = site.rent(Machine("rented", M4, {}, COPYING))

        site.line.set_loss(LOSS)
        first.command("model", "place", MODEL, "--pin", name)
        first.wait_until("the copy has begun", lambda: up.carried_bytes > 1e6)

        before = up.carried_bytes
        time.sleep(LOSSY_S)
        return {"Mbit/s": (up.carried_bytes - before) * 8 / LOSSY_S / 1e6}


def job_over_the_line(product: Product) -> Figures:
    first, *rented = minis(1, 3, part_of_9b())
    with office(product, first, speedup=JOB_SPEEDUP) as site:
        for machine in rented:
            site.rent(machine)
        site.fleet.wait_for_holders(MODEL, set(site.fleet.nodes))

        return {"job, s": as_job(site.fleet, short_lines(1000)).seconds * JOB_SPEEDUP}


def job_on_loopback(product: Product) -> Figures:
    with started(product, minis(1, 3, part_of_9b()), JOB_SPEEDUP / LAYER_DIVISOR) as fleet:
        return {"job, s": as_job(fleet, short_lines(1000)).seconds * JOB_SPEEDUP}


def cases(product: Product) -> dict[str, Callable[[], Figures]]:
    return {
        "public model": lambda: public_model(product),
        "copy": lambda: copy(product, 0),
        "three copies": lambda: three_copies(product),
        "copy with an outage": lambda: copy(product, OUTAGE_S),
        "copy with losses": lambda: lossy_copy(product),
        "job over the line": lambda: job_over_the_line(product),
        "job on loopback": lambda: job_on_loopback(product),
    }
