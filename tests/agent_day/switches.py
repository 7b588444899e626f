"""Notices when an installed agent has a switch to another provider that nobody here has judged.

After an update, find out whether a new name can send requests elsewhere. If so, handle it in `admin/src/tools/`, and
give `privacy.py` a user who sets it. Then add the name here.
"""

import json
import mmap
import re
import subprocess
from pathlib import Path

# Beside those that `launch` unsets.
CLAUDE_HARMLESS = {"CCR_V2", "COWORK_PLUGINS", "NATIVE_FILE_SEARCH", "POWERSHELL_TOOL"}
# Codex's program has no list of its settings, but their number.
CODEX_SETTINGS = {"ConfigToml with 109", "ConfigRequirementsToml with 51", "ModelProviderInfo with 25"}
OPENCODE_VARIABLES = {
    "AUTH_CONTENT",
    "AUTO_SHARE",
    "CONFIG",
    "CONFIG_CONTENT",
    "CONFIG_DIR",
    "DISABLE_MODELS_FETCH",
    "DISABLE_PROJECT_CONFIG",
    "ENABLE_EXPERIMENTAL_MODELS",
    "GITLAB_AUTH_CLIENT_ID",
    "MODELS_PATH",
    "MODELS_URL",
    "REPO_CLONE_GITHUB_BASE_URL",
    "TEST_MANAGED_CONFIG_DIR",
    "TUI_CONFIG",
    "WEBSEARCH_PROVIDER",
}


def names(program: Path, pattern: str) -> set[str]:
    with program.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return {name.decode() for name in re.findall(pattern.encode(), content)}


def changes(agent: str, pomona: Path, url: str, packages: Path) -> list[str]:
    """`packages` is the folder `node_modules/.bin`."""
    program = (packages / agent).resolve()
    if agent == "claude":
        command = [str(pomona), "--json", "launch", agent, "--url", url, "--print"]
        unset = json.loads(subprocess.check_output(command, stdin=subprocess.DEVNULL))["command"]["unset"]
        known = CLAUDE_HARMLESS | {name.removeprefix("CLAUDE_CODE_USE_") for name in unset if "_USE_" in name}
        found = names(program, "CLAUDE_CODE_USE_([A-Z0-9_]+?)(?=CLAUDE_|[^A-Z0-9_])")
    elif agent == "codex":
        native = next(packages.parent.glob("@openai/codex-*/vendor/*/bin/codex"))
        known = CODEX_SETTINGS
        found = names(native, r"struct ((?:ConfigToml|ConfigRequirementsToml|ModelProviderInfo) with \d+)")
    else:
        known = OPENCODE_VARIABLES
        found = names(program, "OPENCODE_([A-Z_]*(?:AUTH|CONFIG|MODEL|PROVIDER|SHARE|URL)[A-Z_]*)")

    if found == known:
        return []
    return [f"{agent} has the new switches {sorted(found - known)}, and lacks {sorted(known - found)}: see switches.py"]
