"""A scripted day of each coding agent on the real engine, in which every request's cached tokens are checked.

With `--agents`, each also runs beside a stand-in cloud. Without it, the recorded requests are replayed. Needs the packages of `xtask/mlx/scale.txt`.
"""

import argparse
import contextlib
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# The two folders have `scale_models` and `ports`.
sys.path += [str(ROOT / "xtask/mlx"), str(ROOT / "tests/real_size")]

from ports import LOOPBACK

import agents
import director
import endpoint
import privacy
import reciter
import recording
import switches
import verdict
from days import DAYS, Step

# A file has 2,000 tokens, so a conversation has some 45,000 when it is compacted.
FULL_FILE_LINES = 150
# The time of a replay grows with the square of its conversation's length.
RECORDED_FILE_LINES = 10
# The recording's requests have reasoning, which the other template ignores.
RECORDED_MODEL = "qwen3.6"
BIN = "node_modules/.bin"


@contextlib.contextmanager
def serve(steps: list[Step], model_name: str, options: argparse.Namespace) -> Iterator[endpoint.Endpoint]:
    with tempfile.TemporaryDirectory() as folder:
        model = reciter.write(model_name, steps, options.vocabulary, Path(folder) / "model")
        with endpoint.serve(options.programs.resolve(), model, Path(folder)) as pomona:
            yield pomona


def run_agent(agent: str, pomona: endpoint.Endpoint, options: argparse.Namespace, file_lines: int) -> list[endpoint.Exchange]:
    with tempfile.TemporaryDirectory() as home, director.direct(pomona, DAYS[agent]) as proxy:
        packages, own = options.agents.resolve() / BIN, (options.programs.resolve() / "pomona", f"http://{LOOPBACK}:{pomona.port}")
        agents.AGENTS[agent](agents.Desk(packages, Path(home), proxy.url, pomona.model.name, file_lines, own))
    return proxy.exchanges


def check_privacy(agent: str, options: argparse.Namespace) -> list[str]:
    programs, packages = options.programs.resolve(), options.agents.resolve() / BIN
    with serve([privacy.ANSWER, privacy.DELEGATIONS[agent]], RECORDED_MODEL, options) as pomona:
        failures = switches.changes(agent, programs / "pomona", f"http://{LOOPBACK}:{pomona.port}", packages)
        return failures + privacy.check_all_ways(agent, pomona, programs, packages)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--programs", type=Path, required=True, help="folder of pomona and pomona-engine")
    parser.add_argument("--agents", type=Path, help="folder in which tests/clients/package.json is installed")
    parser.add_argument("--vocabulary", type=Path, help="a real model's tokenizer.json, for realistic counts")
    parser.add_argument("--record", action="store_true", help="first replace the recordings")
    parser.add_argument("--only", choices=DAYS, help="run one agent")
    options = parser.parse_args()
    if options.record and not options.agents:
        parser.error("--record needs --agents")
    failures = []
    for agent in [options.only] if options.only else DAYS:
        if options.agents:
            failures += check_privacy(agent, options)
        if options.record:
            with serve(DAYS[agent], RECORDED_MODEL, options) as pomona:
                recording.write(agent, run_agent(agent, pomona, options, RECORDED_FILE_LINES))
        for model_name in reciter.MODELS:
            with serve(DAYS[agent], model_name, options) as pomona:
                if options.agents:
                    exchanges = run_agent(agent, pomona, options, FULL_FILE_LINES)
                else:
                    exchanges = [pomona.ask(*request, {}) for request in recording.read(agent)]
            failures += verdict.judge(agent, pomona.model, exchanges, is_full_day=bool(options.agents))
    if failures:
        sys.exit("\n".join(failures))


if __name__ == "__main__":
    main()
