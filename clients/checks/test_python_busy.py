"""What the Python client releases after the leader was too busy for a claim."""

from unittest import mock

import pytest
from knhk_mesh import MeshError
from knhk_mesh._client import Client
from knhk_mesh.sync import connect
from test_python import eventually


@pytest.mark.parametrize("first_answer_is_lost", [False, True])
def test_a_busy_claim_is_released_only_if_an_earlier_try_may_hold_it(ada, first_answer_is_lost):
    ask = Client.ask
    takes, releases = [], []

    async def overloaded(client, method, path, body=None, **options):
        if '"release"' in str(body):
            releases.append(path)
        if '"take"' not in str(body):
            return await ask(client, method, path, body, **options)

        takes.append(path)
        if first_answer_is_lost and len(takes) == 1:
            await ask(client, method, path, body, **options)
            raise MeshError("no_majority", "no leader has answered", "")
        raise MeshError("busy", "the leader is busy", "")

    with connect(data_dir=ada.data_dir) as mesh:
        mesh.claims()
        with (
            mock.patch.object(Client, "ask", overloaded),
            mock.patch("knhk_mesh._claim.TIMEOUT", 1),
        ):
            with pytest.raises(MeshError) as failure, mesh.claim("task", ttl=3_600):
                pass
            eventually(lambda: mesh.claims() == [])

    assert failure.value.code == ("no_majority" if first_answer_is_lost else "busy")
    assert bool(releases) == first_answer_is_lost
