"""What the rules excuse while copies have diverged, and what they ask of the merge."""

import unittest

from . import rules
from .history import Divergence, FinalState, FinalTask, History, Unmerged
from .rules import health
from .rules.backlog import result_of
from .test_rules import call, find

# The second side has a new epoch.
EPOCH = 1000


def claim(name, at, node, fence, ttl=1, done=True):
    token = int(at * 10)
    grant = call("take", at, answer={"fence": fence}, node=node, name=name, token=token, ttl=ttl)
    return [grant, *[call("done", at + 0.5, node=node, name=name, token=token)] * done]


def attempt(name, at, node, fence, token):
    take = call("backlog_take", at, answer={"fence": fence}, node=node, name=name, token=token)
    return [take, call("backlog_finish", at + 0.5, node=node, name=name, token=token)]


def line(name, **more):
    return {"queue": "q", "id": name, **more}


def merged():
    """ada is cut off at 10 s and recovers at 12 s. The sides meet at 20 s, and merge by 25 s."""
    calls = [
        *claim("before", 5, "cloud", 1),
        *claim("both", 13, "ada", EPOCH + 1),
        *claim("both", 15, "cloud", 2),
        *claim("lock", 16, "ada", EPOCH + 2, ttl=4, done=False),
        *claim("lock", 17, "bob", 3, ttl=20, done=False),
        *claim("loser", 18, "bob", 4),
        *claim("meeting", 22, "cloud", 5),
        *claim("lock", 26, "ada", EPOCH + 3, done=False),
        call("renew", 27, "lost", node="bob", name="lock", token=170, ttl=20),
        *(call("backlog_add", 1, name=f"q/{name}") for name in ("before", "both", "long", "waits")),
        *(call("backlog_add", 14, node="bob", name=f"q/{name}") for name in ("loser", "late")),
        call("backlog_add", 15, "no_answer", name="q/unknown"),
        *attempt("q/before", 5, "cloud", 1, 1),
        *attempt("q/both", 13, "ada", EPOCH + 1, 2),
        *attempt("q/long", 14, "ada", EPOCH + 2, 3),
        *attempt("q/both", 15, "cloud", 2, 4),
        *attempt("q/long", 16, "cloud", 3, 5),
        *attempt("q/loser", 17, "bob", 4, 10),
    ]
    results = {"q/before": 1, "q/both": 2, "q/long": 3, "q/loser": 10}
    tasks = {name: FinalTask("done", result_of(token)) for name, token in results.items()}
    lines = [line("both", result=result_of(4)), line("long", result_file="name")]
    done = {"before": 1, "both": EPOCH + 1, "loser": 4, "meeting": 5}
    return History(
        calls=calls,
        divergences=[Divergence(["ada"], 10, 12, 20, 25)],
        unmerged=[Unmerged("cloud", 25, [*lines, {"kind": "claim", "name": "x"}], True)],
        finals=[FinalState("ada", {}, done)],
        backlog=tasks | {f"q/{name}": FinalTask("waiting", None) for name in ("waits", "late")},
    )


def add(calls):
    return lambda history: history.calls.extend(calls)


def end_with(name, state, result):
    return lambda history: history.backlog.update({name: FinalTask(state, result)})


def list_instead(name):
    def change(history):
        del history.backlog[f"q/{name}"]
        history.unmerged[0].lines.append(line(name))

    return change


BREACHES = [
    # Within a side, against the time before, and after the merge.
    ("fences_rise", add(claim("x", 19, "cloud", 2, done=False))),
    ("fences_rise", add(claim("x", 12.5, "ada", 0, done=False))),
    ("fences_rise", add(claim("x", 25.5, "cloud", 6, done=False))),
    ("fences_rise", add(attempt("q/waits", 26, "cloud", 5, 6)[:1])),
    ("one_holder", add(claim("lock", 19, "cloud", 5, done=False))),
    ("lease_lasts", add([call("renew", 19, "lost", node="bob", name="lock", token=170)])),
    ("done_once", add(claim("loser", 19, "cloud", 5, done=False))),
    ("done_once", add(claim("before", 19, "ada", EPOCH + 3, done=False))),
    ("done_once", add(claim("loser", 28, "ada", EPOCH + 4, done=False))),
    ("done_stays", lambda h: h.finals[0].done.pop("loser")),
    ("done_stays", lambda h: h.finals[0].done.update(before=EPOCH)),
    ("task_is_done_once", add(attempt("q/loser", 19, "cloud", 5, 6)[:1])),
    ("task_is_done_once", add(attempt("q/before", 19, "ada", EPOCH + 3, 6)[:1])),
    ("task_is_done_once", add(attempt("q/loser", 26, "ada", EPOCH + 3, 6)[:1])),
    ("one_result", add(attempt("q/loser", 26, "ada", EPOCH + 3, 6))),
    ("done_task_stays", end_with("q/loser", "waiting", None)),
    ("done_task_stays", list_instead("loser")),
    ("result_is_whole", end_with("q/loser", "done", result_of(10)[:4096])),
    ("result_is_whole", lambda h: setattr(find(h, "backlog_finish", 17.5), "code", "lost")),
    ("task_stays", list_instead("late")),
    ("task_stays", list_instead("waits")),
    ("other_result_is_listed", lambda h: h.unmerged[0].lines[0].update(result=result_of(2))),
    ("other_result_is_listed", lambda h: h.unmerged[0].lines.pop(1)),
    ("unmerged_shows", lambda h: setattr(h.unmerged[0], "is_shown", False)),
]


class Merges(unittest.TestCase):
    def test_a_complete_merge_passes(self):
        self.assertEqual(rules.check(merged()), {})

    def test_each_breach_is_found(self):
        for number, (rule, breach) in enumerate(BREACHES):
            with self.subTest(f"{number}: {rule}"):
                history = merged()
                breach(history)
                self.assertIn(rule, rules.check(history))

    def test_a_notice_of_displaced_writes_may_name_only_what_its_node_has_rolled_back(self):
        def violations(node, keys, code="writes_displaced"):
            notice = {"code": code, "message": f"may be lost, under these keys: {keys}."}
            calls = [
                call("increment", 1, node="cloud", name="kept"),
                call("increment", 6, node="cloud", name="lost"),
                call("status", 40, node=node, answer=[notice]),
            ]
            history = History(calls=calls)
            history.roll_back("cloud", 5, 8)
            return [rule for rule, _ in health.check(history)]

        self.assertEqual(violations("cloud", '"lost"'), [])
        self.assertEqual(violations("cloud", '"lost", "kept"'), ["problem_ends"])
        self.assertEqual(violations("ada", '"lost"'), ["problem_ends"])
        self.assertEqual(violations("cloud", '"lost"', "disk_failed"), ["problem_ends"])

    def test_nothing_is_excused_without_a_divergence(self):
        history = merged()
        history.divergences.clear()
        broken = "fences_rise one_holder lease_lasts done_once done_stays one_result"
        self.assertEqual(set(rules.check(history)), {*broken.split(), "task_is_done_once"})

    def test_a_voter_that_went_back_was_on_the_other_side_until_then(self):
        history = History(calls=[*claim("x", 11, "cloud", 1), *claim("x", 13, "cloud", 1)])
        history.divergences = [Divergence(["cloud"], 10, 12, 20, 25)]
        self.assertEqual(rules.check(history), {})
        history.divergences[0].forked = 14
        self.assertIn("done_once", rules.check(history))
