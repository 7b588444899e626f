"""Runs the cases of `cargo xtask bench cluster`, `sharing`, `recovery`, `network`, `laptop` or `prefills`, and prints their figures or errors."""

import argparse
import json
import sys
import time
import traceback
from pathlib import Path

import illness
import laptop_idle
import laptop_load
import prefills
import recovery
import shared_fleet
import shared_gpu
import shared_prefill
import sites
import slow_hub
import team_day
import throughput
import uplink
from node import Product
from simulator import Libraries

CASES = {
    "cluster": lambda product: throughput.cases(product) | team_day.cases(product),
    "sharing": lambda product: shared_gpu.cases(product) | shared_fleet.cases(product),
    "recovery": lambda product: recovery.cases(product) | illness.cases(product),
    "network": lambda product: uplink.cases(product) | shared_prefill.cases(product),
    "laptop": lambda product: laptop_idle.cases(product) | laptop_load.cases(product),
    "prefills": lambda product: prefills.cases(product) | slow_hub.cases(product),
}
CLOCKS = {"sharing": "shared_clock", "prefills": "clock"}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("benchmark", choices=CASES)
    parser.add_argument("--programs", type=Path, required=True, help="folder of pomona and pomona-engine")
    parser.add_argument("--mlx-headers", type=Path, required=True, help="MLX's folder `include`")
    parser.add_argument("--build", type=Path, required=True, help="folder for the compiled device")
    parser.add_argument("--only", default="", metavar="TEXT", help="run the cases whose names contain this")
    arguments = parser.parse_args()
    if arguments.benchmark in ("recovery", "network", "laptop"):
        sites.restart_in_own_network()

    build = arguments.build.resolve()
    clock = CLOCKS.get(arguments.benchmark, "paced_clock")
    product = Product.prepare(arguments.programs.resolve(), Libraries.build(arguments.mlx_headers, build, clock), build)

    results = {}
    for name, case in CASES[arguments.benchmark](product).items():
        if arguments.only not in name:
            continue
        began = time.monotonic()
        try:
            results[name] = case()
        except Exception as error:  # noqa: BLE001 - the other cases go on
            traceback.print_exc()
            results[name] = {"error": str(error) or type(error).__name__}
        print(f"[{time.monotonic() - began:5.1f} s] {name}: {results[name]}", file=sys.stderr)
    print(json.dumps(results))


if __name__ == "__main__":
    main()
