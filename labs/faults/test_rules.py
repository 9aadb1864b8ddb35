"""Each rule objects to a history that breaks it, and to no other. These tests start no node."""

import unittest

from . import faults, rules
from .history import (
    Attempt,
    Call,
    CommandTask,
    FinalState,
    History,
    Hold,
    Letter,
    Span,
    Subscription,
    WrongClock,
)

PROBLEM = [{"code": "disk_failed", "message": "the disk is full"}]


def call(op, at, code="ok", answer=None, node="ada", **more):
    return Call(op, node, at, at + 0.1, code, answer, **more)


def taken(at, name, fence, attempts):
    return call("task_take", at, answer={"attempts": attempts}, name=name, token=fence)


def task(name, state, attempts, fence, result=None, error=None):
    fields = {"id": name, "state": state, "attempts": attempts, "max_attempts": max(attempts, 1)}
    return fields | {"fence": fence, "result": result, "error": error}


def command(name, state, attempts, result, *history):
    return CommandTask(name, 2, state, attempts, 3, result, [Attempt(*one) for one in history])


def commands():
    broken, stopped = ("broken@ada", 1, 2, "failed"), ("stopped0@bob", 4, 5.1, "released")
    # The disk of ada is full from 20 to 35 s.
    lost = [("stopped1@ada", 21, 31, "lost"), ("steady@ada", 33, 43, "lost")]
    return [
        command("x", "done", 2, "1\n2\nend of x\n", broken, stopped, ("steady@ada", 6, 7, "done")),
        command("y", "failed", 3, None, broken, *lost),
    ]


def good():
    origin = {"author": "id-of-ada", "incarnation": 1}
    calls = [
        call("take", 1, answer={"fence": 1}, name="task", token=1, ttl=2),
        call("renew", 4, "lost", name="task", token=1, ttl=2),
        call("take", 5, answer={"fence": 2}, name="task", token=2, ttl=2),
        call("done", 6, name="task", token=2),
        call("increment", 1, name="counter", token=0),
        call("increment", 2, "no_answer", name="counter", token=1),
        call("increment", 3, "disk_failed", name="counter", token=2),
        call("add", 1, token=3),
        call("add", 2, token=4),
        call("remove", 3, token=4),
        call("set", 1, name="kept", token=5),
        call("set", 2, name="kept", token=6),
        call("set", 3, "partitioned", name="kept", token=7),
        call("set", 1, name="deleted", token=8),
        call("delete", 2, name="deleted", token=8),
        call("set_expiring", 1, name="expiring", ttl=1800),
        call("set_expiring", 2, "wrong_clock", name="refused", ttl=1800),
        call("send", 1, name="bob", token=9),
        call("send", 2, name="bob", token=10),
        call("send", 3, name="guest", token=11),
        *(call("publish", token, answer=origin, token=token) for token in (12, 13, 14)),
        *(call("probe_write", second, "disk_failed") for second in range(20, 35)),
        call("status", 25, answer=[]),
        call("status", 31, answer=PROBLEM),
        call("status", 44, answer=PROBLEM),
        call("status", 46, answer=[]),
        taken(1, "a", 11, 1),
        taken(5, "a", 12, 2),
        call("task_finish", 6, "lost", name="a", token=11),
        call("task_finish", 7, name="a", token=12),
        taken(8, "b", 13, 1),
        call("task_fail", 9, name="b", token=13),
    ]
    keys = {"counter": 3, "members": ["3"], "kept": "6  ", "expiring": "value"}
    return History(
        calls=calls,
        letters=[Letter("bob", 3, "1-1", 9, removed=4), Letter("bob", 3, "1-2", 10, removed=4)],
        subscriptions=[Subscription("bob", 0, [("id-of-ada", n) for n in (12, None, 14)])],
        faults=[Span("full_disk", ["ada"], 20, 35)],
        # Both share their keys, so that a change is made at both.
        finals=[FinalState(node, keys, {"task": 2}) for node in ("ada", "bob")],
        holds=[Hold("claim", "ada", 50), Hold("task", "bob", 50)],
        gone=["guest"],
        commands=commands(),
        stops=[Span("stop", ["stopped0@bob"], 5, 5.2), Span("stop", ["stopped1@ada"], 22, 27)],
        added={"a": [], "b": ["a"], "c": ["b"]},
        tasks=[
            task("a", "done", 2, 12, result="a 12"),
            task("b", "failed", 1, 13, error="planned"),
            task("c", "failed", 0, 0, error="its dependency b failed or was cancelled"),
        ],
    )


def find(history, op, began):
    return next(one for one in history.of(op) if one.began == began)


def grant(history, at, fence, name):
    history.calls.append(call("take", at, answer={"fence": fence}, name=name, token=99, ttl=1))


def keys(history):
    return history.finals[0].keys


def refuse_claims(history, kind, node, seconds):
    """The fault hits ada from 50 to 64 s."""
    history.faults.append(Span(kind, ["ada"], 50, 64))
    history.calls += [call("probe_claim", 50 + n, "no_majority", node=node) for n in range(seconds)]


def set_clock(history, began, ended, node="ada"):
    history.clocks.append(WrongClock(node, -3600, began, ended))


BREACHES = [
    ("nothing_expires_early", lambda h: keys(h).pop("expiring")),
    ("clock_shows", lambda h: set_clock(h, 20, 35)),
    ("held_claim_lasts", lambda h: h.holds[0].losses.append("code 11")),
    ("held_task_lasts", lambda h: h.holds[1].losses.append("2 starts")),
    ("claims_go_on", lambda h: refuse_claims(h, "stalled_disk", "bob", 12)),
    ("claims_go_on", lambda h: refuse_claims(h, "destroy", "bob", 12)),
    ("claims_go_on", lambda h: refuse_claims(h, "delay", "ada", 12)),
    ("fences_rise", lambda h: h.calls.append(taken(10, "a", 12, 2))),
    ("keeps_running", lambda h: h.mishaps.append("ada ended by itself")),
    ("fences_rise", lambda h: grant(h, 9, 0, "other")),
    ("fences_rise", lambda h: grant(h, 5, 2, "other")),
    ("lease_lasts", lambda h: setattr(find(h, "take", 1), "ttl", 3.5)),
    ("one_holder", lambda h: h.calls.append(call("renew", 4.5, name="task", token=1, ttl=2))),
    ("done_once", lambda h: grant(h, 9, 3, "task")),
    ("done_stays", lambda h: h.finals[1].done.clear()),
    ("members_agree", lambda h: setattr(h.finals[1], "keys", {})),
    ("increments_count_once", lambda h: keys(h).update(counter=2)),
    ("increments_count_once", lambda h: keys(h).update(counter=7)),
    ("added_stays", lambda h: keys(h).update(members=[])),
    ("removed_stays_away", lambda h: keys(h).update(members=["3", "4"])),
    ("refused_is_not_written", lambda h: keys(h).update(kept="7")),
    ("refused_is_not_written", lambda h: keys(h).update(members=["3", "77"])),
    ("deleted_stays_away", lambda h: keys(h).update(deleted="8")),
    ("deleted_stays_away", lambda h: h.calls.append(call("delete", 9, name="kept", token=5))),
    ("newest_value_wins", lambda h: keys(h).update(kept="5")),
    ("newest_value_wins", lambda h: keys(h).pop("kept")),
    ("mail_was_sent", lambda h: h.letters.append(Letter("bob", 5, "1-3", 77))),
    ("mail_arrives_once", lambda h: h.letters.append(Letter("bob", 5, "1-2", 10))),
    ("mail_arrives_once", lambda h: h.letters.append(Letter("bob", 3, "2-1", 10))),
    ("mail_keeps_order", lambda h: h.letters.reverse()),
    ("mail_arrives", lambda h: h.letters.pop()),
    ("topic_keeps_order", lambda h: h.subscriptions[0].events.append(("id-of-ada", 13))),
    ("topic_tells_gaps", lambda h: h.subscriptions[0].events.pop(1)),
    ("failure_shows", lambda h: setattr(find(h, "status", 31), "answer", [])),
    ("failure_shows", lambda h: setattr(find(h, "status", 31), "code", "no_answer")),
    ("task_stays", lambda h: h.tasks.pop()),
    ("task_stays", lambda h: h.tasks.append(h.tasks[0])),
    ("task_ends", lambda h: h.tasks[1].update(state="held")),
    ("one_result", lambda h: setattr(find(h, "task_finish", 6), "code", "ok")),
    ("one_result", lambda h: h.tasks[0].update(result="a 11")),
    ("one_result", lambda h: h.tasks[0].update(state="failed", result=None)),
    ("one_result", lambda h: setattr(find(h, "task_finish", 7), "code", "lost")),
    ("late_result_is_refused", lambda h: setattr(find(h, "task_finish", 6), "code", "ok")),
    ("late_result_is_refused", lambda h: h.calls.append(taken(8, "a", 14, 3))),
    ("dependencies_come_first", lambda h: h.calls.append(taken(6, "b", 10, 1))),
    ("dependencies_come_first", lambda h: h.calls.append(taken(10, "c", 15, 1))),
    ("failure_has_a_cause", lambda h: h.tasks[1].update(max_attempts=3)),
    ("failure_has_a_cause", lambda h: h.tasks[2].update(error=None)),
    ("attempts_are_limited", lambda h: h.calls.append(taken(10, "b", 15, 2))),
    ("task_ends", lambda h: setattr(h.commands[0], "state", "waiting")),
    ("result_is_whole", lambda h: setattr(h.commands[0], "result", "1\n2\n")),
    ("result_is_whole", lambda h: setattr(h.commands[0], "result", "1\nend of x\n")),
    ("result_is_whole", lambda h: setattr(h.commands[0], "result", None)),
    ("stop_costs_no_attempt", lambda h: setattr(h.commands[0], "attempts", 3)),
    ("stop_costs_no_attempt", lambda h: setattr(h.commands[0].history[1], "end", "failed")),
    ("stop_costs_no_attempt", lambda h: setattr(h.commands[0].history[1], "end", "lost")),
    ("sound_task_is_done", lambda h: setattr(h.commands[1].history[2], "worker", "broken@ada")),
    ("sound_task_is_done", lambda h: h.faults.clear()),
    ("problem_ends", lambda h: setattr(find(h, "status", 46), "answer", PROBLEM)),
]


class Rules(unittest.TestCase):
    def test_a_good_history_passes(self):
        self.assertEqual(rules.check(good()), {})

    def test_each_breach_is_found(self):
        for rule, breach in BREACHES:
            with self.subTest(rule):
                history = good()
                breach(history)
                self.assertIn(rule, rules.check(history))

    def test_claims_may_stop_briefly_or_at_a_stalled_disk_or_in_a_split(self):
        for excused in [("delay", "ada", 9), ("stalled_disk", "ada", 14), ("split", "bob", 14)]:
            history = good()
            refuse_claims(history, *excused)
            self.assertEqual(rules.check(history), {})

    def test_a_destroyed_machine_may_lose_its_last_writes_but_no_claim_or_result(self):
        history = good()
        keys(history).update(kept="5")
        history.finals[0].done.clear()
        history.tasks[0].update(result="a 11")
        for node, since in [("bob", 0), ("ada", 2.5)]:
            history.doubt(node, since)
            self.assertIn("newest_value_wins", rules.check(history))
        history.doubt("ada", 2)
        self.assertEqual(set(rules.check(history)), {"done_stays", "one_result"})

    def test_a_write_behind_a_slow_line_loses_only_to_one_that_was_still_on_its_way(self):
        for victim, at, is_excused in [("ada", 2.5, True), ("ada", 3, False), ("bob", 2.5, False)]:
            history = good()
            history.faults.append(Span("delay", [victim], 0, 4))
            history.calls.append(call("set", at, name="kept", token=99))
            self.assertEqual("newest_value_wins" not in rules.check(history), is_excused)

    def test_a_wrong_clock_has_to_show_at_its_node_after_ten_seconds(self):
        for clock in [(22, 35), (20, 30), (20, 35, "bob")]:
            history = good()
            set_clock(history, *clock)
            self.assertEqual(rules.check(history), {})
        history = good()
        set_clock(history, 20, 35)
        find(history, "status", 31).answer = [*PROBLEM, {"code": "wrong_clock"}]
        self.assertEqual(rules.check(history), {})

    def test_a_wrong_clock_leaves_open_only_the_order_of_writes_of_two_nodes_during_it(self):
        # The value that ada wrote at 2 s wins against a write at 9 s.
        for writer, clock, is_excused in [
            ("bob", (1, 10, "ada"), True),
            ("bob", (1, 10, "bob"), True),
            ("ada", (1, 10, "ada"), False),
            ("bob", (1, 10, "eve"), False),
            ("bob", (8, 10, "bob"), False),
            ("bob", (1, 4, "ada"), False),
        ]:
            history = good()
            set_clock(history, *clock)
            history.calls.append(call("set", 9, node=writer, name="kept", token=99))
            self.assertEqual("newest_value_wins" not in rules.check(history), is_excused)

    def test_the_times_of_an_attempt_may_come_from_a_wrong_clock(self):
        history = good()
        for attempt in history.commands[1].history:
            attempt.began, attempt.ended = attempt.began - 3600, attempt.ended - 3600
        self.assertIn("sound_task_is_done", rules.check(history))
        set_clock(history, 22, 35)
        self.assertEqual(rules.check(history), {})

    def test_a_rollback_may_lose_only_the_writes_of_its_node_since_the_snapshot(self):
        for rollback, is_excused in [
            (("ada", 1.5, 2.5), True),
            (("ada", 2.5, 9), False),
            (("ada", 1.2, 1.5), False),
            (("bob", 1.5, 2.5), False),
        ]:
            history = good()
            keys(history).update(kept="5")
            history.roll_back(*rollback)
            self.assertEqual("newest_value_wins" not in rules.check(history), is_excused)

    def test_a_rollback_may_lose_or_repeat_only_mail_that_was_not_removed_before_the_snapshot(self):
        for since, is_excused in [(3.5, True), (4.5, False)]:
            history = good()
            history.letters.append(Letter("bob", 7, "1-2", 10))
            history.roll_back("bob", since, 6)
            self.assertEqual("mail_arrives_once" not in rules.check(history), is_excused)
        for until, is_excused in [(2.5, True), (1.5, False)]:
            history = good()
            history.letters.pop()
            history.roll_back("bob", 0, until)
            self.assertEqual("mail_arrives" not in rules.check(history), is_excused)

    def test_the_rules_of_progress_name_existing_faults(self):
        expected = {fault.__name__ for fault in [*faults.SLOW, faults.destroy]}
        self.assertEqual(set(rules.progress.GO_ON), expected)

    def test_the_time_in_which_a_process_was_paused_is_no_failure_that_it_has_to_show(self):
        history = good()
        find(history, "status", 31).answer = []
        for began, ended in [(20, 28), (30.5, 30.9)]:
            history.outages = [Span("outage", ["ada"], began, ended)]
            self.assertEqual(rules.check(history), {})
