"""The scripted model. It keeps no state: it replays the newest play over the results in a request.

usage: python3 -m lab.model PORT LOG

It returns when it listens, and goes on in the background. LOG gets a line of JSON for each request.
The path of a request begins with its machine, which is refused while it has a `refusal.json`.
"""

from __future__ import annotations

import json
import os
import re
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from . import apis
from .plays import PLAYS, Call, Json, Play, Refusal, mail

APIS = {
    "messages": apis.messages,
    "responses": apis.responses,
    "streamGenerateContent": apis.generate_content,
}


def play_of(prompt: str) -> Play | None:
    if found := re.search(r"PLAY (\w+) ?", prompt):
        rest = prompt[found.end() :]
        has_argument = rest.startswith(("[", "{", '"'))
        return PLAYS[found[1]](json.JSONDecoder().raw_decode(rest)[0] if has_argument else None)
    return mail(None) if "our mesh inbox" in prompt else None


def next_step(request: Json) -> str | Call | Refusal:
    play: Play | None = None
    results: list[str] = []
    for kind, text in apis.history(request):
        if kind == "result":
            results.append(text)
        elif newer := play_of(text):
            play, results = newer, []
    # The clients also ask for a title, without tools or with a format.
    if not play or not apis.tools_of(request) or request.get("text", {}).get("format"):
        return "ok"
    try:
        step = next(play)
        for result in results:
            step = play.send(result)
    except StopIteration as end:
        return str(end.value)
    return step


def refusal_of(machine: str) -> Refusal | None:
    try:
        return Refusal(**json.loads(Path("/srv", machine, "refusal.json").read_text()))
    except FileNotFoundError:
        return None


class Handler(BaseHTTPRequestHandler):
    def respond(self, status: int, text: str, headers: dict[str, str]) -> None:
        body = text.encode()
        self.send_response(status)
        defaults = {"content-type": "application/json", "content-length": str(len(body))}
        for name, value in (defaults | headers).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self) -> None:
        self.respond(404, "{}", {})

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        _, machine, *_, api = re.split("[/:]", self.path.partition("?")[0])
        if api not in APIS:
            return self.respond(404, "{}", {})
        said = refusal_of(machine) or next_step(request)
        entry = {"at": time.time(), "machine": machine, "api": api, "said": said, "body": request}
        with open(sys.argv[2], "ab", buffering=0) as log:
            log.write(json.dumps(entry, default=vars).encode() + b"\n")
        if isinstance(said, Refusal):
            return self.respond(said.status, json.dumps(said.body), said.headers)
        events = APIS[api](request, said)
        stream = ""
        for event in events:
            if "type" in event:
                stream += f"event: {event['type']}\n"
            stream += f"data: {json.dumps(event)}\n\n"
        self.respond(200, stream, {"content-type": "text/event-stream"})

    def log_message(self, format: str, *args: object) -> None:
        """Prints nothing, because LOG has the requests."""


if __name__ == "__main__":
    Path(sys.argv[2]).touch()
    server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler)
    if os.fork() == 0:
        server.serve_forever()
