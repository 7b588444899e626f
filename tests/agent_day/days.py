"""The model's part in each agent's day. `agents.py` has the user's part."""

from dataclasses import dataclass, field

FIRST_QUESTION = "Find the fault in the rows."
SECOND_QUESTION = "How many crates does row 7 have?"
DELEGATION = "Let a subagent check the shed."
SUBAGENT_TASK = "Look into shed.txt."
PLANNING = "Plan the harvest."
AFTER_PLAN = "Begin the harvest."
AFTER_COMPACTION = "What remains to do?"
LOOP_FILES = 14
# Each file ends with its name in capitals, which shows that a tool has read it.
FILES = (*(f"row{nth:02}" for nth in range(1, LOOP_FILES + 1)), "shed", "ladders", "barn")
# Each agent changes this file, with the tool that its instructions name.
PLAN_FILE, OLD_PLAN, NEW_PLAN = "plan.txt", "Pick the APPLES first.", "Pick the pears first."


@dataclass(frozen=True)
class Step:
    """A request and its reply."""

    name: str
    # Text that the request has after the conversation's last answer.
    cue: str
    tool: str = ""
    arguments: dict[str, object] = field(default_factory=dict)

    @property
    def reasoning(self) -> str:
        return f"I think about the {self.name}."

    @property
    def text(self) -> str:
        text = f"This is my reply to the {self.name}."
        # Claude Code asks again for a summary without these tags.
        return f"<summary>{text}</summary>" if self.name == "compaction" else text


def day(
    shell: str, parameter: str, mcp: list[Step], delegation: list[Step], subagent_end: list[Step], edit: list[Step]
) -> list[Step]:
    """Takes the agent's tool for commands with its parameter, and the steps in which agents differ."""

    def read(name: str, cue: str, file: str) -> Step:
        return Step(name, cue, shell, {parameter: f"cat {file}.txt"})

    return [
        read("first question", FIRST_QUESTION, "row01"),
        *(read(f"file {nth}", f"ROW{nth:02}", f"row{nth + 1:02}") for nth in range(1, LOOP_FILES)),
        Step("last file", f"ROW{LOOP_FILES}"),
        *mcp,
        Step("MCP result", "CRATES_OF_ROW_7"),
        *delegation,
        read("subagent's task", SUBAGENT_TASK, "shed"),
        Step("subagent's file", "SHED"),
        *subagent_end,
        read("question in plan mode", PLANNING, "ladders"),
        Step("file in plan mode", "LADDERS"),
        *edit,
        Step("compaction", "summar"),
        read("question after compaction", AFTER_COMPACTION, "barn"),
        Step("file after compaction", "BARN"),
    ]


ROW: dict[str, object] = {"row": 7}
TASK: dict[str, object] = {"description": "Shed", "prompt": SUBAGENT_TASK}
SUBAGENT_RESULT = Step("subagent's result", "reply to the subagent's file")
PATCH = f"*** Begin Patch\n*** Update File: {PLAN_FILE}\n@@\n-{OLD_PLAN}\n+{NEW_PLAN}\n*** End Patch"


def edit(read: tuple[str, dict[str, object]], change: tuple[str, dict[str, object]], success: str) -> list[Step]:
    """Takes two calls, and a part of the second one's result."""
    return [Step("question after plan mode", AFTER_PLAN, *read), Step("plan", "APPLES", *change), Step("edit", success)]


# With the manual's settings only Claude Code searches for tools. The others send all of an MCP server's at once.
DAYS = {
    "claude": day(
        "Bash",
        "command",
        [
            Step("second question", SECOND_QUESTION, "ToolSearch", {"query": "select:mcp__orchard__count_pears"}),
            Step("loaded tool", "tool_reference", "mcp__orchard__count_pears", ROW),
        ],
        [Step("delegation", DELEGATION, "Agent", TASK | {"run_in_background": False})],
        [SUBAGENT_RESULT],
        edit(
            ("Read", {"file_path": PLAN_FILE}),
            ("Edit", {"file_path": PLAN_FILE, "old_string": OLD_PLAN, "new_string": NEW_PLAN}),
            "has been updated",
        ),
    ),
    "codex": day(
        "exec_command",
        "cmd",
        [Step("second question", SECOND_QUESTION, "mcp__orchard__count_pears", ROW)],
        [
            Step("delegation", DELEGATION, "multi_agent_v1__spawn_agent", {"message": SUBAGENT_TASK}),
            Step("subagent's start", "agent_id"),
        ],
        [],
        edit(("exec_command", {"cmd": f"cat {PLAN_FILE}"}), ("apply_patch", {"input": PATCH}), "Updated the following"),
    ),
    "opencode": [
        Step("title", "a title for"),
        *day(
            "bash",
            "command",
            [Step("second question", SECOND_QUESTION, "orchard_count_pears", ROW)],
            [Step("delegation", DELEGATION, "task", TASK | {"subagent_type": "general"})],
            [SUBAGENT_RESULT],
            edit(
                ("read", {"filePath": PLAN_FILE}),
                ("edit", {"filePath": PLAN_FILE, "oldString": OLD_PLAN, "newString": NEW_PLAN}),
                "applied successfully",
            ),
        ),
    ],
}
