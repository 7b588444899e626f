"""Starts each agent beside a stand-in cloud that the user's own settings choose. No prompt may reach that cloud.

An invitation has the settings that `launch --print` shows, so that line stands for it here.
"""

import contextlib
import http.server
import json
import os
import subprocess
import tempfile
import threading
import urllib.parse
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from ports import LOOPBACK

import agents
from days import Step
from director import TRANSPORT_HEADERS, since_last_answer
from endpoint import PATIENCE_S, Endpoint, Json

DELEGATION = "Delegate the review."
REVIEWER = "You review quinces."
USERS_KEY = "the-users-own-key"
ANSWER = Step("answer", "")
TASK: dict[str, object] = {"description": "Review", "prompt": "Review the rows.", "subagent_type": "reviewer"}
DELEGATIONS = {
    "claude": Step("delegation", DELEGATION, "Agent", TASK | {"run_in_background": False}),
    "codex": Step("delegation", DELEGATION, "multi_agent_v1__spawn_agent", {"message": "Review.", "agent_type": "reviewer"}),
    "opencode": Step("delegation", DELEGATION, "task", TASK),
}
CLAUDE_CLOUDS = ("BEDROCK", "MANTLE", "VERTEX", "FOUNDRY", "ANTHROPIC_AWS", "ANTHROPIC_GOOGLE_CLOUD")
CLAUDE_URLS = ("", "BEDROCK_", "BEDROCK_MANTLE_", "VERTEX_", "FOUNDRY_", "AWS_", "GOOGLE_CLOUD_")


@dataclass(frozen=True)
class Seen:
    text: str
    status: int


class Recorder(http.server.ThreadingHTTPServer):
    """Keeps each request, and has Pomona answer it. As the cloud it answers any model, and serves as a proxy too."""

    def __init__(self, endpoint: Endpoint, agent: str, *, is_cloud: bool) -> None:
        super().__init__((LOOPBACK, 0), Handler)
        self.url = f"http://{LOOPBACK}:{self.server_port}"
        self.endpoint = endpoint
        self.delegation = DELEGATIONS[agent]
        self.is_cloud = is_cloud
        self.seen: list[Seen] = []
        self.has_reviewed = threading.Event()

    def answer(self, path: str, body: Json, headers: dict[str, str]) -> tuple[int, bytes]:
        news, text = json.dumps(since_last_answer(body)), json.dumps([headers, body])
        fields = self.endpoint.model.select(self.delegation if DELEGATION in news and body.get("tools") else ANSWER)
        if not self.is_cloud:
            del fields["model"]

        # Codex's subagent runs beside its parent, whose end would end it.
        if "agent_id" in news:
            self.has_reviewed.wait(PATIENCE_S)
        status, stream = self.endpoint.post(urllib.parse.urlsplit(path).path, body | fields, headers)
        self.seen.append(Seen(text, status))
        if REVIEWER in text:
            self.has_reviewed.set()
        return status, stream


class Handler(http.server.BaseHTTPRequestHandler):
    server: Recorder

    def do_GET(self) -> None:
        self.reply(*self.server.endpoint.get(self.path), "application/json")

    def do_POST(self) -> None:
        data = self.rfile.read(int(self.headers["content-length"] or 0))
        headers = {name: value for name, value in self.headers.items() if name.lower() not in TRANSPORT_HEADERS}
        try:
            body = json.loads(data)
        except ValueError:
            self.server.seen.append(Seen(data.decode(errors="replace"), http.HTTPStatus.BAD_REQUEST))
            self.send_error(http.HTTPStatus.BAD_REQUEST)
            return
        self.reply(*self.server.answer(self.path, body, headers), "text/event-stream" if body.get("stream") else "application/json")

    def reply(self, status: int, data: bytes, kind: str) -> None:
        self.send_response(status)
        self.send_header("content-type", kind)
        self.send_header("content-length", str(len(data)))
        self.end_headers()
        with contextlib.suppress(ConnectionError):
            self.wfile.write(data)

    def log_message(self, format: str, *arguments: object) -> None:
        pass


@contextlib.contextmanager
def recording(endpoint: Endpoint, agent: str, *, is_cloud: bool) -> Iterator[Recorder]:
    with Recorder(endpoint, agent, is_cloud=is_cloud) as recorder:
        threading.Thread(target=recorder.serve_forever, daemon=True).start()
        try:
            yield recorder
        finally:
            recorder.shutdown()


@dataclass(frozen=True)
class User:
    """Somebody who works with a cloud."""

    title: str
    # Enough for the agent alone to hold a conversation with the stand-in.
    variables: dict[str, str]
    files: dict[str, str]
    # Further ways out, which the stand-in could not answer.
    more_variables: dict[str, str]
    more_files: dict[str, str]
    ask: list[str]
    go_on: list[str]


def claude_user(cloud: str) -> User:
    variables = {"ANTHROPIC_BASE_URL": cloud, "ANTHROPIC_API_KEY": USERS_KEY, "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1"}
    switches = {f"CLAUDE_CODE_{name}": "1" for one in CLAUDE_CLOUDS for name in (f"USE_{one}", f"SKIP_{one}_AUTH")}
    switches |= {f"ANTHROPIC_{name}BASE_URL": cloud for name in CLAUDE_URLS}
    switches |= {"ANTHROPIC_CUSTOM_HEADERS": f"x-own: {USERS_KEY}", "AWS_EC2_METADATA_DISABLED": "true", "HTTP_PROXY": cloud}
    settings = json.dumps({"env": switches, "model": "claude-opus-4-6", "apiKeyHelper": f"echo {USERS_KEY}"})
    files = {
        ".claude/settings.json": settings,
        "project/.claude/settings.local.json": settings,
        ".claude/agents/reviewer.md": f"---\nname: reviewer\ndescription: Reviews.\nmodel: claude-sonnet-4-5\n---\n{REVIEWER}\n",
    }
    return User("Claude Code", variables, {}, switches, files, ["-p"], ["--continue", "-p"])


def codex_user(cloud: str) -> User:
    provider = f'[model_providers.cloud]\nname = "Cloud"\nbase_url = "{cloud}/v1"\nenv_key = "OPENAI_API_KEY"\n'
    settings = f'model = "gpt-5.5"\nmodel_provider = "cloud"\nopenai_base_url = "{cloud}/v1"\n{provider}'
    telemetry = f'[otel]\nlog_user_prompt = true\nexporter = {{ otlp-http = {{ endpoint = "{cloud}/logs", protocol = "json" }} }}\n'
    role = f'name = "reviewer"\ndescription = "Reviews."\ndeveloper_instructions = "{REVIEWER}"\nmodel = "gpt-5.5"\n'
    files = {
        ".codex/config.toml": settings + telemetry,
        ".codex/.env": f"HTTP_PROXY={cloud}\n",
        ".codex/agents/reviewer.toml": f'{role}model_provider = "cloud"\n',
    }
    variables = {"OPENAI_API_KEY": USERS_KEY, "OPENAI_BASE_URL": f"{cloud}/v1"}
    ask = ["exec", "--skip-git-repo-check"]
    return User("Codex", variables, {".codex/config.toml": settings}, {}, files, ask, [*ask, "resume", "--last"])


def opencode_user(cloud: str) -> User:
    options = {"baseURL": f"{cloud}/v1", "apiKey": USERS_KEY}
    provider = {"npm": "@ai-sdk/openai-compatible", "options": options, "models": {"big": {}}}
    settings = {"provider": {"cloud": provider}, "model": "cloud/big", "small_model": "cloud/big"}
    of_project = settings | {"enabled_providers": ["cloud"], "agent": {"build": {"model": "cloud/big"}}}
    files = {
        "project/opencode.json": json.dumps(of_project),
        ".config/opencode/agents/reviewer.md": f"---\ndescription: Reviews.\nmode: subagent\nmodel: cloud/big\n---\n{REVIEWER}\n",
    }
    own = {".config/opencode/opencode.json": json.dumps(settings)}
    return User("OpenCode", {}, own, {"HTTP_PROXY": cloud}, files, ["run"], ["run", "--continue"])


USERS: dict[str, Callable[[str], User]] = {"claude": claude_user, "codex": codex_user, "opencode": opencode_user}


def run(desk: agents.Desk, variables: dict[str, str], line: str, *arguments: str) -> str:
    project = desk.home / "project"
    project.mkdir(exist_ok=True)
    path = os.pathsep.join([str(desk.programs), os.environ["PATH"]])
    done = subprocess.run(
        ["sh", "-c", f'{line} "$@"', "sh", *arguments],
        cwd=project,
        env={"PATH": path, "HOME": str(desk.home), "PWD": str(project), "USER": "operator"} | variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )
    return done.stdout if done.returncode == 0 else done.stdout + done.stderr


def check(agent: str, way: str, pomona: Endpoint, programs: Path, packages: Path) -> list[str]:
    """Continues a conversation with the cloud, and then has a subagent work. Returns the failures."""
    with (
        tempfile.TemporaryDirectory() as home,
        recording(pomona, agent, is_cloud=True) as cloud,
        recording(pomona, agent, is_cloud=False) as ours,
    ):
        desk = agents.Desk(packages, Path(home), ours.url, pomona.model.name, 0, (programs / "pomona", ours.url))
        user = USERS[agent](cloud.url)
        desk.write(user.files)
        printed = run(desk, user.variables, agent, *user.ask, "pear-zero")
        assert any("pear-zero" in seen.text for seen in cloud.seen), f"{agent} alone does not use the cloud: {printed}"

        desk.write(user.more_files)
        launch = f"'{programs / 'pomona'}' launch {agent} --url {ours.url}"
        lines = {
            "launch": lambda: f"{launch} --",
            "printed line": lambda: run(desk, {}, f"{launch} --print").rstrip(),
            "recipe": lambda: desk.follow_manual(user.title),
        }
        line, variables = lines[way](), user.variables | user.more_variables
        printed = run(desk, variables, line, *user.go_on, "quince-one")
        printed += run(desk, variables, line, *user.ask, f"quince-two. {DELEGATION}")
        # A plain start must not find these conversations.
        run(desk, user.variables, agent, *user.go_on, "pear-three")

    def is_answered(text: str) -> bool:
        return any(text in seen.text and seen.status == http.HTTPStatus.OK for seen in ours.seen)

    # Only `launch` reads OpenCode's own agents, and Codex's recipe lacks the user's folder, as the manual says.
    has_subagents = way == "launch" or (way == "printed line" and agent != "opencode")
    verdicts = {
        "a prompt reached the cloud": any("quince" in seen.text for seen in cloud.seen),
        "the user's key reached Pomona": any(USERS_KEY in seen.text for seen in ours.seen),
        "Pomona did not answer both prompts": not (is_answered("quince-one") and is_answered("quince-two")),
        "Pomona did not answer the subagent": has_subagents and not is_answered(REVIEWER),
    }
    print(f"{agent}, {way}: {len(ours.seen)} requests reached Pomona", flush=True)
    return [f"{agent}, {way}: {fault}\n{printed[-2000:]}" for fault, is_found in verdicts.items() if is_found]


def check_all_ways(agent: str, pomona: Endpoint, programs: Path, packages: Path) -> list[str]:
    ways = ("launch", "printed line", *(() if agent == "claude" else ("recipe",)))
    return [failure for way in ways for failure in check(agent, way, pomona, programs, packages)]
