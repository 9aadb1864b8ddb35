"""Mail arrives once and in order. On a topic, each author keeps its order, and
subscribers are told of gaps."""

from __future__ import annotations

from ..history import Call, History, Subscription
from .common import Violations, grouped, told


def undelivered(history: History) -> list[Call]:
    """The acknowledged mail that nobody has read, unless its receiver has gone for good."""
    read = {letter.token for letter in history.letters}
    sent = (call for call in history.of("send") if call.ok and call.name not in history.gone)
    return [call for call in sent if call.token not in read]


def check(history: History) -> Violations:
    yield from _mail(history)
    published = (call for call in history.of("publish") if call.ok)
    for calls in grouped(published, lambda call: call.answer["author"]).values():
        for subscription in history.subscriptions:
            yield from _topic(calls, subscription)


def _mail(history: History) -> Violations:
    sent = {call.token: call for call in history.of("send")}
    newest: dict[tuple[str, str], Call] = {}
    for token, copies in grouped(history.letters, lambda letter: letter.token).items():
        call = sent.get(token)
        if not call or not call.may_count or any(copy.node != call.name for copy in copies):
            yield "mail_was_sent", f"{copies[0].node} got #{token}"
            continue
        copies = [copy for copy in copies if not copy.is_forgotten]
        removed = min((copy.removed for copy in copies if copy.removed), default=float("inf"))
        if any(copy.id != copies[0].id or copy.asked > removed for copy in copies):
            yield "mail_arrives_once", f"again at {copies[-1].asked:.2f} s: {told(call)}"
        if call.ok:
            before = newest.get((call.node, call.name))
            if before and before.began > call.began:
                yield "mail_keeps_order", f"{told(call)} came after {told(before)}"
            newest[call.node, call.name] = call
    for call in undelivered(history) if history.finals else []:
        yield "mail_arrives", told(call)


def _topic(calls: list[Call], subscription: Subscription) -> Violations:
    """`calls` are the messages of one author."""
    places = {call.token: place for place, call in enumerate(calls)}
    author = calls[0].answer["author"]
    expected, was_told = 0, False
    for sender, token in subscription.events:
        if token is None:
            was_told = was_told or sender in (None, author)
        elif (place := places.get(token)) is not None:
            if place < expected:
                yield "topic_keeps_order", f"late at {subscription.node}: {told(calls[place])}"
            skipped = [call for call in calls[expected:place] if call.began > subscription.began]
            if skipped and not was_told:
                yield "topic_tells_gaps", f"{subscription.node} missed {told(skipped[0])}"
            expected, was_told = max(expected, place + 1), False
