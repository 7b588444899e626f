"""Types into `pomona chat` on a terminal. A stand-in for the endpoint shows what is sent, and when a client leaves."""

import http.server
import json
import os
import pty
import queue
import select
import sys
import threading

PATIENCE_S = 60
PROMPT, UP, CTRL_C, CTRL_D = ">>> ", "\x1b[A", "\x03", "\x04"
conversations, departures = queue.Queue(), queue.Queue()


class Endpoint(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        messages = json.loads(self.rfile.read(int(self.headers["content-length"])))["messages"]
        last = messages[-1]["content"]
        conversations.put([message["content"] for message in messages])
        if last == "huge":
            return self.reply(400, json.dumps({"error": {"message": "beyond the context"}}))
        if last != "silent":
            self.reply(200, 'data: {"choices":[{"delta":{"content":"Answer"}}]}\n\n')
        if last in ("silent", "endless"):
            self.rfile.read()
            departures.put(last)

    def do_GET(self):
        self.reply(404 if self.path.startswith("/v1/models/") else 200, '{"loaded":["m"]}')

    def reply(self, status, body):
        self.send_response(status)
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Endpoint)
pid, terminal = pty.fork()
if pid == 0:
    variables = {"POMONA_COORDINATOR_HTTP": f"127.0.0.1:{server.server_port}", "TERM": "xterm"}
    os.execve(sys.argv[1], [sys.argv[1], "chat", "--model", "m"], {**os.environ, **variables})
threading.Thread(target=server.serve_forever, daemon=True).start()
unread = b""


def wait_for(*texts):
    global unread
    for text in texts:
        while text.encode() not in unread:
            assert select.select([terminal], [], [], PATIENCE_S)[0], f"no {text!r} in {unread!r}"
            shown = os.read(terminal, 4096)
            assert shown, f"it ended with {unread!r}"
            unread += shown
        unread = unread.partition(text.encode())[2]


def press(keys, *shown):
    os.write(terminal, keys.encode())
    wait_for(*shown)


def sent():
    return conversations.get(timeout=PATIENCE_S)


wait_for(PROMPT)
press("Hello\r", "Answer", PROMPT)
assert sent() == ["Hello"]
press(UP + " again\r", "Answer", PROMPT)
assert sent() == ["Hello", "Answer", "Hello again"]
press("/clear\r", "\n", PROMPT)

press("\x1b[200~one\r\ttwo\rthree\x1b[201~\r", "Answer", PROMPT)
assert sent() == ["one\n\ttwo\nthree"]
press("/clear\r", "\n", PROMPT)

# An answer that has begun stays in the conversation. A message without one is dropped.
press("endless\r", "Answer")
press(CTRL_C, PROMPT)
assert sent() == ["endless"] and departures.get(timeout=PATIENCE_S) == "endless"
press("silent\r", "\n")
assert sent() == ["endless", "Answer", "silent"]
press(CTRL_C, PROMPT)
assert departures.get(timeout=PATIENCE_S) == "silent"
press("huge\r", "beyond the context", PROMPT)
assert sent() == ["endless", "Answer", "huge"]
press("never sent" + CTRL_C, "Ctrl-D", PROMPT)
press("Last\r", "Answer", PROMPT)
assert sent() == ["endless", "Answer", "Last"]

press(CTRL_D, "\n")
assert os.waitpid(pid, 0)[1] == 0
