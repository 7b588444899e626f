"""The user's part in each agent's day. An agent has the manual's settings, and runs as one process all day."""

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import threading
import urllib.request
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from ports import LOOPBACK, reserved_ports
from scale_models import WORDS

import days
from endpoint import PATIENCE_S, Json

MANUAL = Path(__file__).parents[2] / "docs/guides/clients.md"
MCP_SERVER = [sys.executable, str(Path(__file__).with_name("mcp_server.py"))]
QUESTIONS = (days.FIRST_QUESTION, days.SECOND_QUESTION, days.DELEGATION)
# Only the script may start a compaction.
LARGER_CONTEXT = {"64000": "240000", "56000": "210000"}


@dataclass(frozen=True)
class Session:
    process: "subprocess.Popen[str]"

    def send(self, message: Json) -> None:
        print(json.dumps(message), file=self.process.stdin, flush=True)

    def read_until(self, part: str) -> str:
        assert self.process.stdout
        lines = []
        for line in self.process.stdout:
            if part in line:
                return line
            lines.append(line)
        raise AssertionError(f"the agent ended before {part}: {''.join(lines)[-3000:]}")


@dataclass(frozen=True)
class Desk:
    programs: Path
    home: Path
    url: str
    model: str
    file_lines: int
    # The program `pomona`, and the URL of the endpoint behind `url`.
    pomona: tuple[Path, str]

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.home / name).parent.mkdir(parents=True, exist_ok=True)
            (self.home / name).write_text(text)

    def follow_manual(self, title: str) -> str:
        """Saves an agent's recipe, and returns the shell line that starts it."""
        section = MANUAL.read_text().split(f"\n## {title}\n")[1]
        for old, new in (LARGER_CONTEXT | {"http://127.0.0.1:7710": self.url, "my-model": self.model}).items():
            section = section.replace(old, new)

        name, rest = section.split("\n`~/", 1)[1].split("`", 1)
        code, line = (block.split("\n", 1)[1] for block in rest.split("```")[1:4:2])
        self.write({name: code})
        return line.strip()

    def claude_line(self, *arguments: str) -> str:
        """Returns the shell line of `pomona launch claude`, which has no recipe."""
        program, endpoint = self.pomona
        settings = json.dumps({"env": {"CLAUDE_CODE_MAX_CONTEXT_TOKENS": LARGER_CONTEXT["64000"]}})
        launch = [str(program), "launch", "claude", "--url", endpoint, "--model", self.model, "--print"]
        variables = {"PATH": os.environ["PATH"], "HOME": str(self.home), "USER": "operator"}
        line = subprocess.check_output([*launch, "--", "--settings", settings, *arguments], env=variables, text=True)
        return line.strip().replace(endpoint, self.url)

    @contextlib.contextmanager
    def start(self, line: str, *arguments: str) -> Iterator[Session]:
        """Fails unless the agent has changed the plan when the session ends."""
        project = self.home / "project"
        project.mkdir()
        for name in days.FILES:
            lines = (" ".join(random.Random(f"{name}{nth}").choices(WORDS, k=12)) for nth in range(self.file_lines))
            (project / f"{name}.txt").write_text("\n".join([*lines, name.upper()]))
        (project / days.PLAN_FILE).write_text(f"{days.OLD_PLAN}\n")

        path = os.pathsep.join([str(self.programs), os.environ["PATH"]])
        process = subprocess.Popen(
            ["sh", "-c", f'{line} "$@"', "sh", *arguments],
            cwd=project,
            env={"PATH": path, "HOME": str(self.home), "PWD": str(project)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )

        def kill() -> None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)

        watchdog = threading.Timer(PATIENCE_S, kill)
        watchdog.start()
        with process:
            try:
                yield Session(process)
            finally:
                watchdog.cancel()
                kill()

        plan = (project / days.PLAN_FILE).read_text()
        assert plan == f"{days.NEW_PLAN}\n", f"the agent has not changed {days.PLAN_FILE}: {plan!r}"


def claude(desk: Desk) -> None:
    servers = {"mcpServers": {"orchard": {"command": MCP_SERVER[0], "args": MCP_SERVER[1:]}}}
    arguments = ["--mcp-config", json.dumps(servers), "--allowedTools=Bash,Edit,mcp__orchard"]
    arguments += ["--input-format=stream-json", "--output-format=stream-json"]
    with desk.start(desk.claude_line(*arguments), "--verbose", "-p") as session:

        def ask(text: str) -> None:
            session.send({"type": "user", "message": {"role": "user", "content": text}})
            session.read_until('"type":"result"')

        for question in QUESTIONS:
            ask(question)
        for mode, question in (("plan", days.PLANNING), ("default", days.AFTER_PLAN)):
            request = {"subtype": "set_permission_mode", "mode": mode}
            session.send({"type": "control_request", "request_id": mode, "request": request})
            assert '"success"' in session.read_until('"type":"control_response"')
            ask(question)
        ask("/compact")
        ask(days.AFTER_COMPACTION)


def codex(desk: Desk) -> None:
    server = f"command = {json.dumps(MCP_SERVER[0])}\nargs = {json.dumps(MCP_SERVER[1:])}\nrequired = true\n"
    desk.follow_manual("Codex")
    # The server behind the editors' extensions takes no profile.
    profile = (desk.home / ".codex-pomona/config.toml").read_text()
    desk.write({".codex/config.toml": f"{profile}\n[mcp_servers.orchard]\n{server}"})
    with desk.start("codex", "app-server") as session:

        def call(method: str, **parameters: object) -> Json:
            session.send({"id": method, "method": method, "params": parameters})
            return json.loads(session.read_until(f'"id":"{method}"'))["result"]

        def finish_turn() -> None:
            session.read_until('"method":"turn/completed"')

        def ask(text: str, mode: str = "default") -> None:
            settings = {"mode": mode, "settings": {"model": desk.model, "reasoning_effort": "medium"}}
            call("turn/start", threadId=thread, input=[{"type": "text", "text": text}], collaborationMode=settings)
            finish_turn()

        call("initialize", clientInfo={"name": "day", "version": "1"}, capabilities={"experimentalApi": True})
        session.send({"method": "initialized"})
        thread = call("thread/start", approvalPolicy="never", sandbox="danger-full-access")["thread"]["id"]
        for question in QUESTIONS:
            ask(question)
        # The subagent's turn outlasts the one that has started it.
        finish_turn()
        ask(days.PLANNING, "plan")
        ask(days.AFTER_PLAN)
        call("thread/compact/start", threadId=thread)
        finish_turn()
        ask(days.AFTER_COMPACTION)


def opencode(desk: Desk) -> None:
    servers = {"mcp": {"orchard": {"type": "local", "command": MCP_SERVER}}}
    desk.write({".config/opencode/opencode.json": json.dumps(servers)})
    with reserved_ports(1) as (port,), desk.start(desk.follow_manual("OpenCode"), "serve", f"--port={port}") as session:

        def post(path: str, **body: object) -> Json:
            headers = {"content-type": "application/json"}
            request = urllib.request.Request(f"http://{LOOPBACK}:{port}{path}", json.dumps(body).encode(), headers)
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
                return json.load(response)

        def ask(text: str, agent: str = "build") -> None:
            post(f"{conversation}/message", agent=agent, parts=[{"type": "text", "text": text}])

        session.read_until("listening")
        conversation = f"/session/{post('/session')['id']}"
        for question in QUESTIONS:
            ask(question)
        ask(days.PLANNING, "plan")
        ask(days.AFTER_PLAN)
        post(f"{conversation}/summarize", providerID="pomona", modelID=desk.model)
        ask(days.AFTER_COMPACTION)


AGENTS: dict[str, Callable[[Desk], None]] = {"claude": claude, "codex": codex, "opencode": opencode}
