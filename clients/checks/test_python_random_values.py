"""Random annotated values arrive equal, or are refused. VALUES_SEED and VALUES_COUNT vary them."""

import random
from contextlib import suppress

import knhk_mesh
from conftest import PATIENCE
from knhk_mesh._payloads import to_data
from random_values import COUNT, SEED, annotated_value, comparable, released_client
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
    except ValueError:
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


def test_all_that_the_last_release_delivered_equal_still_arrives():
    old, new = released_client(), knhk_mesh
    delivered = [it for it in samples(COUNT) if outcome(old, old, *it) == "equal"]
    assert len(delivered) > COUNT / 2
    for kind, value in delivered:
        for sender, receiver in [(old, new), (new, old), (new, new)]:
            assert outcome(sender, receiver, kind, value) == "equal", (kind, value)
