"""Random values arrive equal, or are refused. VALUES_SEED and VALUES_COUNT vary them."""

import json
import random
from contextlib import suppress

import knhk_mesh
import pytest
from conftest import PATIENCE
from knhk_mesh._payloads import to_data
from random_values import (
    COUNT,
    REFUSED,
    SEED,
    annotated_value,
    any_value,
    comparable,
    released_client,
    value_of_wider_annotation,
)
from test_python_functions import mesh as mesh


def samples(count):
    for number in range(count):
        yield annotated_value(random.Random(f"{SEED}-{number}"))


def outcome(sender, receiver, kind, value):
    try:
        raw, media_type = sender._values.encode(value)
    except TypeError:
        return "refused"
    try:
        got = receiver._values.Decoder(kind)(to_data(raw), media_type)
    except (TypeError, ValueError):
        return "refused"
    except NotImplementedError:
        # The last release passes this on from pydantic 2.5.
        assert receiver is not knhk_mesh
        return "refused"
    return "equal" if comparable(got) == comparable(value) else f"{value!r} became {got!r}"


def test_each_value_is_decoded_equal_or_refused():
    outcomes = [outcome(knhk_mesh, knhk_mesh, *it) for it in samples(COUNT)]
    assert set(outcomes) == {"equal", "refused"}
    assert outcomes.count("equal") > 0.6 * COUNT


def test_annotated_functions_get_and_return_those_values(mesh):
    seen = []

    def echo(value):
        seen.append(comparable(value))
        return value

    for kind, value in samples(COUNT // 5):
        seen.clear()
        echo.__annotations__["value"] = kind
        with suppress(TypeError, knhk_mesh.TaskFailed):
            future = mesh.submit("q", value, returns=kind, attempts=1)
            mesh.work("q", echo, until_empty=True)
            seen.append(comparable(future.result(PATIENCE)))
        arrives = outcome(knhk_mesh, knhk_mesh, kind, value) == "equal"
        assert seen == ([comparable(value)] * 2 if arrives else [])


def unannotated_samples(count):
    for number in range(count):
        yield any_value(random.Random(f"{SEED}-{number}"))


def through_task(mesh, value):
    def echo(argument):
        got.append(argument)
        return value

    got = []
    future = mesh.submit("q", value, attempts=1)
    mesh.work("q", echo, until_empty=True)
    return [*got, future.result(PATIENCE)]


def through_checkpoint(mesh, value):
    mesh.add_task("saving", "", attempts=1)
    with mesh.take("saving") as first:
        first.save_checkpoint(value)
        raise knhk_mesh.RetryLater(0)
    with mesh.take("saving") as second:
        return [first.checkpoint, second.checkpoint]


def through_update(mesh, value):
    written = mesh.update("key", lambda _: [value], json=True)
    return written + mesh.update("key", lambda it: it, json=True)


def through_message(mesh, value):
    with mesh.subscribe("topic") as messages:
        mesh.publish("topic", [value])
        return json.loads(next(messages).message)


@pytest.mark.parametrize(
    "send", [through_task, through_checkpoint, through_update, through_message]
)
def test_a_value_without_an_annotation_arrives_as_its_plain_form_or_is_refused(mesh, send):
    refused = 0
    for value, plain in unannotated_samples(COUNT // 3):
        if plain is REFUSED:
            refused += 1
            with pytest.raises((TypeError, ValueError, knhk_mesh.TaskFailed)):
                send(mesh, [value])
        else:
            got = send(mesh, [value])
            assert got and all(comparable(it) == comparable([plain]) for it in got), value
    assert 0 < refused < COUNT // 6


def test_a_member_of_a_union_or_a_subclass_is_decoded_equal_or_refused():
    outcomes = set()
    for number in range(COUNT):
        kind, value = value_of_wider_annotation(random.Random(f"{SEED}-{number}"))
        outcomes.add(outcome(knhk_mesh, knhk_mesh, kind, value))
    assert outcomes == {"equal", "refused"}


def test_all_that_the_last_release_delivered_equal_still_arrives():
    old, new = released_client(), knhk_mesh
    delivered = [it for it in samples(COUNT) if outcome(old, old, *it) == "equal"]
    assert len(delivered) > COUNT / 2
    for kind, value in delivered:
        for sender, receiver in [(old, new), (new, old), (new, new)]:
            assert outcome(sender, receiver, kind, value) == "equal", (kind, value)


def forms_of(body):
    """The forms of a body under which a node looks for the subtask of an earlier release."""
    forms = [(body.raw, body.media_type)]
    if body.media_type == "application/json":
        if (bare := body.raw.rstrip()) != body.raw:
            forms += [(bare, body.media_type), (bare + b"\n", body.media_type)]
        if body.raw.startswith(b'"'):
            forms.append((json.loads(body.raw).encode(), "text/plain"))
    return forms


def test_an_item_has_the_body_and_the_subtask_ids_of_the_last_release():
    old, compared = released_client(), 0
    for _, value in samples(COUNT):
        try:
            body = knhk_mesh._values.encode_body(value, has_id=True)
        except TypeError:
            continue

        compared += 1
        raw, media_type, _ = old._values.encode_body(value, has_id=True)
        assert raw in (body.raw, *body.former)
        hashed = old._subtask_ids._as_from_checkpoint(value, raw, media_type)
        # A node cannot take a newer mark out of the trailer of an array. Such a parent stops.
        if body.unmarked in (body.raw, body.bare) or hashed[0] != body.unmarked:
            assert hashed in forms_of(body), value
    assert compared > COUNT / 2
