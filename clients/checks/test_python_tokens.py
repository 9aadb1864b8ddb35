"""A program with an agent token has only its name and its rights."""

from knhk_mesh.sync import connect
from test_python import fails


def test_a_token_fixes_the_name_and_the_rights_until_it_is_revoked(ada):
    with connect(data_dir=ada.data_dir) as owner:
        allow = ["write:lint/*", "read:news"]
        made = owner.create_token("linter", allow=allow, roles=["worker:lint"])
        assert made.token not in repr(made)
        assert [(it.id, it.rights) for it in owner.tokens()] == [(made.id, made.rights)]
        task = owner.add_task("lint", "a.py")
        with fails("denied"), connect("other", url=made.url, token=made.token):
            pass
        with connect(url=made.url, token=made.token) as linter:
            assert linter.address == "linter@ada"
            linter.set("lint/state", "busy")
            with linter.take("lint") as attempt:
                attempt.result = "fine" * 50_000
            assert owner.results("lint") == {task: "fine" * 50_000}
            with fails("denied"):
                linter.set_many({"lint/more": "1", "release": "now"})
            with fails("denied"):
                linter.put_file("release", bytes(8 << 20))
            with fails("denied"):
                linter.create_token("linter", allow=["write:*"])
            assert [(it.key, it.agent) for it in owner.items()] == [("lint/state", "linter")]
            with fails("denied"):
                linter.get("release")
            with linter.subscribe("news") as messages:
                assert [it.id for it in owner.revoke_token("linter")] == [made.id]
                with fails("unauthorized"):
                    next(messages)


def test_a_token_without_rights_only_looks_also_on_the_socket(ada):
    ada.run("set", "k", "v")
    token = ada.run("token", "create", "viewer").stdout.strip()
    with connect(data_dir=ada.data_dir, token=token) as viewer:
        assert (viewer.address, viewer.get("k")) == ("viewer@ada", "v")
        assert viewer.rights().token.rights == []
        with fails("denied"):
            viewer.set("k", "w")
