"""An MCP server on standard input and output, with a tool for each fruit."""

import json
import sys
from typing import Any

FRUITS = ("apples", "pears", "plums", "quinces", "figs", "cherries")
SCHEMA = {"type": "object", "properties": {"row": {"type": "integer", "description": "A row."}}, "required": ["row"]}
TOOLS = [
    {"name": f"count_{fruit}", "description": f"Counts the crates of {fruit} in a row. " * 12, "inputSchema": SCHEMA}
    for fruit in FRUITS
]


def result(method: str, parameters: dict[str, Any]) -> dict[str, Any]:
    if method == "initialize":
        server = {"name": "orchard", "version": "1"}
        return {"protocolVersion": parameters["protocolVersion"], "capabilities": {"tools": {}}, "serverInfo": server}
    if method == "tools/list":
        return {"tools": TOOLS}
    if method == "tools/call":
        return {"content": [{"type": "text", "text": f"CRATES_OF_ROW_{parameters['arguments']['row']}: 12"}]}
    return {}


if __name__ == "__main__":
    for line in sys.stdin:
        request = json.loads(line)
        if "id" in request:
            answer = result(request["method"], request.get("params", {}))
            print(json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": answer}), flush=True)
