"""The programs that use each node during a run."""

from __future__ import annotations

import http.client
import itertools
import json
import threading
import time
from collections.abc import Callable
from random import Random

from .history import Call, Letter, Subscription, now
from .node import Node

TOPIC = "news"
SET = "members"
# An increment is a bit of its own, so a sum shows which ones counted. JSON keeps this many exact.
BITS_PER_COUNTER = 48
# A claim passes the full buffer of a leader twice.
PROBE_TIMEOUT = 8
# In seconds: longer than a run may take, and shorter than most errors of a clock.
VALUE_TTL = 1800

_tokens = itertools.count(1)
_increments = itertools.count()


def publish(node: Node) -> Call:
    token = next(_tokens)
    return node.call("publish", f"POST topics/{TOPIC}", str(token), token=token)


def spawn(node: Node, seed: int, job: Callable[[Random], None]) -> threading.Thread:
    """Runs a client of `node` on a thread of its own."""

    def run() -> None:
        try:
            job(Random(f"{seed} {node.name} {job.__name__}"))
        except Exception as error:
            what = f"the client {job.__name__} of {node.name} failed: {error!r}"
            node.history.mishaps.append(what)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


class Clients:
    """The clients of one node. `receivers` returns the names of the present members."""

    def __init__(
        self, node: Node, seed: int, receivers: Callable[[], list[str]], slowdown: float = 1
    ) -> None:
        self.node = node
        self.seed = seed
        self.receivers = receivers
        # Multiplies the pauses between requests.
        self.slowdown = slowdown

    def start(self) -> None:
        writers = (self.claim, self.write, self.write_expiring, self.probe)
        self.node.writers = [spawn(self.node, self.seed, job) for job in writers]
        for job in (self.watch_status, self.read_mail, self.subscribe):
            spawn(self.node, self.seed, job)

    def _act(self, action: str, name: str, nonce: int, ttl: int) -> Call:
        body = {"action": action, "nonce": nonce, "ttl_ms": 1000 * ttl}
        request = f"POST claims/{name}"
        return self.node.call(action, request, body, name=name, token=nonce, ttl=ttl)

    def claim(self, rng: Random) -> None:
        """Competes for a few locks, and for tasks of which each may be done once."""
        while not self.node.quiet.wait(self.slowdown * rng.uniform(0.1, 0.5)):
            is_task = rng.random() < 0.5
            name = (
                f"task/{int(now()) + rng.randrange(10)}" if is_task else f"lock/{rng.randrange(3)}"
            )
            nonce, ttl = next(_tokens), rng.randint(1, 4)
            if not self._act("take", name, nonce, ttl).ok:
                continue
            for _ in range(rng.randrange(3)):
                # Now and then the holder is too late.
                time.sleep(1.2 * ttl if rng.random() < 0.1 else 0.2)
                self._act("renew", name, nonce, ttl)
            if rng.random() < 0.9:
                self._act("done" if is_task else "release", name, nonce, ttl)

    def write(self, rng: Random) -> None:
        steps = [self._increment, self._add, self._remove, self._set, self._delete, self._send]
        while not self.node.quiet.wait(self.slowdown * rng.uniform(0.05, 0.25)):
            if rng.random() < 0.2:
                publish(self.node)
            else:
                rng.choices(steps, weights=[1, 2, 1, 3, 1, 2])[0](rng)

    def _increment(self, _: Random) -> None:
        number, bit = divmod(next(_increments), BITS_PER_COUNTER)
        key = f"counter/{number}"
        self.node.call(
            "increment", f"POST keys/{key}", {"increment": 1 << bit}, name=key, token=bit
        )

    def _add(self, _: Random) -> None:
        token = next(_tokens)
        self.node.call("add", f"POST keys/{SET}", {"add": str(token)}, token=token)

    def _remove(self, rng: Random) -> None:
        place = rng.random()
        if (seen := self.node.read(f"keys/{SET}")) and (members := seen["value"]):
            member = members[int(place * len(members))]
            self.node.call("remove", f"POST keys/{SET}", {"remove": member}, token=int(member))

    @staticmethod
    def _key(rng: Random) -> str:
        """Keys are used for a few seconds, so that the end shows what each fault did to some."""
        return f"value/{int(now() / 4)}/{rng.randrange(6)}"

    def _set(self, rng: Random) -> None:
        key, token = self._key(rng), next(_tokens)
        value = str(token).ljust(3000 if rng.random() < 0.05 else 0)
        self.node.call("set", f"PUT keys/{key}", value, name=key, token=token)

    def _delete(self, rng: Random) -> None:
        key = self._key(rng)
        if seen := self.node.read(f"keys/{key}"):
            self.node.call("delete", f"DELETE keys/{key}", name=key, token=int(seen["value"]))

    def _send(self, rng: Random) -> None:
        to, token = rng.choice(self.receivers()), next(_tokens)
        self.node.call("send", f"POST mail/{to}", str(token), name=to, token=token)

    def write_expiring(self, rng: Random) -> None:
        while not self.node.quiet.wait(self.slowdown * rng.uniform(1, 2)):
            key = f"expiring/{next(_tokens)}"
            # A node replaces a long value by a deletion when it has expired.
            value = "value".ljust(rng.choice([0, 300]))
            request = f"PUT keys/{key}?ttl_ms={1000 * VALUE_TTL}"
            self.node.call("set_expiring", request, value, name=key, ttl=VALUE_TTL)

    def probe(self, _: Random) -> None:
        """Writes and claims what nobody else wants, so that only a fault can make it fail."""
        name = f"probe/{self.node.name}"
        take = {"action": "take", "nonce": 1, "ttl_ms": 1000 * PROBE_TIMEOUT}
        while not self.node.quiet.wait(self.slowdown * 0.5):
            self.node.call("probe_write", f"PUT keys/{name}", str(next(_tokens)))
            self.node.call("probe_claim", f"POST claims/{name}", take, timeout=PROBE_TIMEOUT)

    def watch_status(self, _: Random) -> None:
        while not self.node.gone.wait(self.slowdown):
            call = self.node.call("status", "GET status")
            if call.ok:
                call.answer = call.answer["problems"]

    def read_mail(self, _: Random) -> None:
        while not self.node.gone.wait(self.slowdown * 0.4):
            asked = now()
            unread = (self.node.read("inbox") or {"messages": []})["messages"]
            # Mail for a retired member bounces. For any other, `mail_arrives` reports the loss.
            letters = [
                Letter(self.node.name, asked, one["id"], int(one["message"]))
                for one in unread
                if not one["message"].startswith("Not delivered to ")
            ]
            self.node.history.letters.extend(letters)
            if unread and self.node.ask("DELETE", f"inbox/{unread[-1]['id']}")[0] == "ok":
                for letter in letters:
                    letter.removed = now()

    def subscribe(self, _: Random) -> None:
        while not self.node.gone.wait(0.2):
            try:
                self._follow_topic()
            except (OSError, http.client.HTTPException):
                # The node is off, and gets a new subscriber when it is back.
                continue

    def _follow_topic(self) -> None:
        connection = self.node.connect(timeout=None)
        try:
            connection.request("GET", f"/v1/topics/{TOPIC}")
            stream = connection.getresponse()
            subscription = Subscription(self.node.name, now())
            self.node.history.subscriptions.append(subscription)
            for line in stream:
                if line.startswith(b"data:") and line.endswith(b"\n"):
                    event = json.loads(line.removeprefix(b"data:"))
                    message = int(event["message"]) if "message" in event else None
                    subscription.events.append((event.get("sender"), message))
        finally:
            connection.close()
