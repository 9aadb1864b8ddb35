"""A streaming model API on loopback, which also serves the tools, and records all calls.

For the message `TOOL TURN`, it says a few words and calls that tool. With the tool's result, it
gives a longer answer, which tells how many messages of the user it has seen.
"""

import json
import threading
import time
from contextlib import suppress
from enum import Enum, auto
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

TOKEN_SECONDS = 0.2
# The tool `endless` does not exist. The model talks until its caller hangs up.
ENDLESS = "endless"


class Stage(Enum):
    """The steps of a turn, in their order."""

    PLAN = auto()
    TOOL = auto()
    ANSWER = auto()


TOKENS = {Stage.PLAN: 3, Stage.TOOL: 1, Stage.ANSWER: 8}


class Call(NamedTuple):
    """Its tokens have its number, so a text shows which call has made it."""

    number: int
    turn: str
    stage: Stage
    tokens: list[str]


class Model(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.calls: list[Call] = []
        self.open_calls: set[int] = set()
        self._lock = threading.Lock()

    def has_calls(self, count: int) -> bool:
        return len(self.calls) >= count

    def begin(self, turn: str, stage: Stage, questions: int = 0) -> Call:
        with self._lock:
            number = len(self.calls)
            tokens = [f"{turn}:{number}:{at}é " for at in range(TOKENS[stage])]
            if stage is Stage.ANSWER:
                tokens.append(f"questions={questions}")
            self.calls.append(Call(number, turn, stage, tokens))
            self.open_calls.add(number)
            return self.calls[number]


class Handler(BaseHTTPRequestHandler):
    server: Model

    def do_POST(self) -> None:
        # A killed worker leaves half a request, or hangs up in the middle of the answer.
        with suppress(OSError, json.JSONDecodeError):
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.path.endswith("/tool"):
                self.run_tool(self.server.begin(request["turn"], Stage.TOOL))
                return

            messages = request["messages"]
            questions = [it["content"] for it in messages if it["role"] == "user"]
            tool, turn = questions[-1].split()
            stage = Stage.ANSWER if messages[-1]["role"] == "tool" else Stage.PLAN
            call = self.server.begin(turn, stage, len(questions))
            try:
                self.answer(call, tool)
            finally:
                self.server.open_calls.remove(call.number)

    def run_tool(self, call: Call) -> None:
        time.sleep(2 * TOKEN_SECONDS)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(call.tokens[0].encode())

    def answer(self, call: Call, tool: str) -> None:
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()
        for token in call.tokens:
            self.send_delta({"role": "assistant", "content": token})
            time.sleep(TOKEN_SECONDS)
        while tool == ENDLESS:
            self.send_delta({"content": "and "})
            time.sleep(TOKEN_SECONDS)

        if call.stage is Stage.PLAN:
            function = {"name": tool, "arguments": json.dumps({"turn": call.turn})}
            wish = {"index": 0, "id": f"call{call.number}", "type": "function"}
            self.send_delta({"tool_calls": [wish | {"function": function}]})
        self.send_delta({}, "tool_calls" if call.stage is Stage.PLAN else "stop")
        self.wfile.write(b"data: [DONE]\n\n")

    def send_delta(self, delta: dict[str, Any], finish: str | None = None) -> None:
        choice = {"index": 0, "delta": delta, "finish_reason": finish}
        chunk = {"id": "1", "object": "chat.completion.chunk", "created": 1, "model": "mock"}
        self.wfile.write(f"data: {json.dumps(chunk | {'choices': [choice]})}\n\n".encode())

    def log_message(self, format: str, *args: object) -> None:
        pass
