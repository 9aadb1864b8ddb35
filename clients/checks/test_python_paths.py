"""The paths of reservations, which have to be those of the command line."""

import subprocess

import pytest
from knhk_mesh import MeshError, Taken
from knhk_mesh._paths import _in_project
from test_python_functions import mesh as mesh


def test_a_file_has_one_path_in_all_worktrees_and_clones(tmp_path, monkeypatch):
    for line in [
        "init -q shop",
        "-C shop -c user.name=a -c user.email=a@b commit -q --allow-empty -m begin",
        "-C shop worktree add -q .claude/worktrees/fix",
        "-C shop worktree add -q ../beside",
        "-C shop clone -q . ../clone",
        "init -q shop/vendor/shop",
        "init -q other",
    ]:
        subprocess.run(["git", *line.split()], cwd=tmp_path, check=True)
    checkouts = ["shop/.claude/worktrees/fix", "beside", "clone", "shop"]
    files = [tmp_path / it / "src/new.rs" for it in checkouts]
    for checkout in checkouts:
        monkeypatch.chdir(tmp_path / checkout)
        assert _in_project(files) == ("shop", ["src/new.rs"] * 4)
        with pytest.raises(MeshError) as caught:
            _in_project([tmp_path / "other/a"])
        assert caught.value.code == "usage"
    assert _in_project(["vendor/shop/a", "."]) == ("shop", ["vendor/shop/a", "."])


def test_a_clone_is_of_the_same_project_whatever_its_remote_is_called(tmp_path, monkeypatch):
    for line in ["init -q shop", "clone -q --origin upstream shop copy", "clone -q copy second"]:
        subprocess.run(["git", *line.split()], cwd=tmp_path, check=True)
    for clone in ("copy", "second"):
        monkeypatch.chdir(tmp_path / clone)
        assert _in_project(["a"]) == ("shop", ["a"])


@pytest.mark.parametrize(
    ("folder", "path"), [("shop", "vendor/lib/a"), ("shop", "vendor"), (".", "."), (".", "sh*")]
)
def test_a_file_in_nested_repositories_is_held_in_each(mesh, tmp_path, monkeypatch, folder, path):
    for repository in ("shop", "shop/vendor/lib"):
        subprocess.run(["git", "init", "-q", repository], cwd=tmp_path, check=True)

    def reserve(folder, path):
        monkeypatch.chdir(tmp_path / folder)
        return mesh.reserve(path)

    outer, inner = (folder, path), ("shop/vendor/lib", "a")
    for first, second in [(outer, inner), (inner, outer)]:
        with reserve(*first):
            held = mesh.claims()
            with pytest.raises(Taken), reserve(*second):
                pass
            assert [it.name for it in mesh.claims()] == [it.name for it in held]
        assert mesh.claims() == []


def test_an_empty_path_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert _in_project(["a"])[1] == ["a"]
    with pytest.raises(MeshError, match="empty"):
        _in_project(["a", ""])
