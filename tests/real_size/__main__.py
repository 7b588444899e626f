"""Runs Pomona's programs with models at real size, on a Metal device that computes nothing.

`cargo xtask test slow` runs the short form, and `cargo xtask test real-size` the long one. docs/reference/real-size.md says
what the device models. `--long --only modelled --write-manual` rewrites only that page's tables, and needs the
packages of xtask/mlx/oracle.txt.
"""

import argparse
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from checks import Check, Plan
from node import Product
from simulator import Libraries

# A node mostly waits for its own timers.
NODES_AT_ONCE = 5


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--programs", type=Path, required=True, help="folder of pomona and pomona-engine")
    parser.add_argument("--mlx-headers", type=Path, required=True, help="MLX's folder `include`")
    parser.add_argument("--build", type=Path, required=True, help="folder for the compiled device")
    parser.add_argument("--long", action="store_true", help="every Mac and model, and the comparison with mlx-lm")
    parser.add_argument("--write-manual", action="store_true", help="write the figures into docs/reference")
    parser.add_argument("--only", default="", metavar="TEXT", help="run the checks whose names contain this")
    return parser.parse_args()


def passes(check: Check) -> bool:
    began = time.monotonic()
    try:
        verdict, detail = "PASS", check.run()
    except Exception:  # noqa: BLE001 - the other checks go on
        verdict, detail = "FAIL", f"\n{traceback.format_exc()}"
    print(f"{verdict} [{time.monotonic() - began:5.1f} s] {check.name}: {detail}\n", end="", flush=True)
    return verdict == "PASS"


def main() -> int:
    arguments = parse_arguments()
    build = arguments.build.resolve()
    libraries = Libraries.build(arguments.mlx_headers, build)
    product = Product.prepare(arguments.programs.resolve(), libraries, build)
    plan = Plan(product, is_long=arguments.long, rewrites=arguments.write_manual)
    checks = [check for check in plan.checks() if arguments.only in check.name]
    with ThreadPoolExecutor(NODES_AT_ONCE) as pool:
        failed = [check for check, has_passed in zip(checks, pool.map(passes, checks), strict=True) if not has_passed]
    if arguments.long and (arguments.write_manual or not arguments.only):
        plan.print_tables()
    if arguments.write_manual:
        plan.write_manual()
    print(f"{len(checks) - len(failed)} of {len(checks)} checks passed")
    for check in failed:
        print(f"failed: {check.name}")
    return 0 if checks and not failed else 1


if __name__ == "__main__":
    sys.exit(main())
