"""Files through the Python client, and over HTTP on loopback."""

import asyncio
import io
import os
import random

import httpx
import knhk_mesh
import pytest
from knhk_mesh import MeshError, sync

CONTENT = random.Random(1).randbytes(3_000_000)


def test_a_file_goes_from_a_path_bytes_or_a_stream_to_another_node(ada, bob, tmp_path):
    (tmp_path / "in").write_bytes(CONTENT)

    async def put():
        async with knhk_mesh.connect("ci", data_dir=ada.data_dir) as mesh:
            sources = {"a/path": tmp_path / "in", "a/bytes": CONTENT, "a/io": io.BytesIO(CONTENT)}
            puts = (mesh.put_file(name, it, ttl="1h") for name, it in sources.items())
            return await asyncio.gather(*puts, mesh.put_file("empty", b""))

    for file in asyncio.run(put()):
        assert (file.holders, file.shortfall, file.agent) == (["ada", "bob"], None, "ci")
    with sync.connect(data_dir=bob.data_dir) as mesh:
        assert [file.name for file in mesh.files("a/")] == ["a/bytes", "a/io", "a/path"]
        file = mesh.get_file("a/io", tmp_path / "out")
        assert (file.size, file.expires_ms - file.at_ms) == (len(CONTENT), 3_600_000)
        assert (tmp_path / "out").read_bytes() == CONTENT
        mesh.get_file("empty", str(tmp_path / "out"))
        assert (tmp_path / "out").read_bytes() == b""
        with pytest.raises(FileNotFoundError, match="folder/'"):
            mesh.get_file("a/io", f"{tmp_path}/folder/")
        assert mesh.delete_file("a/io") and not mesh.delete_file("a/io")
        with pytest.raises(MeshError, match="knows no file 'a/'"):
            mesh.get_file("a/", tmp_path / "none")
    assert sorted(os.listdir(tmp_path)) == ["in", "out"]


def test_a_get_goes_on_after_its_node_was_restarted(ada):
    class Restarting(io.BytesIO):
        def write(self, piece):
            if self.tell() == 0:
                ada.run("down")
                ada.start("up")
            return super().write(piece)

    with sync.connect(data_dir=ada.data_dir) as mesh:
        assert "no other lasting member" in mesh.put_file("f", 8 * CONTENT).shortfall
        mesh.get_file("f", target := Restarting())
    assert target.getvalue() == 8 * CONTENT


def test_a_refused_or_broken_file_is_not_stored(machine):
    class Endless(io.RawIOBase):
        def read(self, size):
            return bytes(size)

    class Broken(io.BytesIO):
        def read(self, size):
            if self.tell():
                raise OSError("the source broke")
            return super().read(size)

    machine.env["KNHK_MESH_STORAGE__FILE_QUOTA_MIB"] = "1"
    machine.start("up", "--bind", "127.0.0.1:0")
    with sync.connect(data_dir=machine.data_dir) as mesh:
        with pytest.raises(MeshError) as refused:
            mesh.put_file("f", Endless())
        assert refused.value.code == "quota_exceeded"
        with pytest.raises(OSError, match="the source broke"):
            mesh.put_file("f", Broken(CONTENT))
        assert mesh.files() == []


def test_loopback_streams_a_file_and_its_rest(ada):
    page = ada.json("page")
    headers = {"Authorization": f"Bearer {page['token']}"}
    url = f"http://{page['address']}/v1/files/a/b"
    with httpx.Client(headers=headers, trust_env=False, timeout=120) as http:
        hash = http.put(url, content=CONTENT).json()["hash"]
        rest = http.get(url, params={"offset": 200_000, "hash": hash})
        assert (rest.content, rest.headers["etag"]) == (CONTENT[200_000:], f'"{hash}"')
        assert http.get(url, params={"hash": "0"}).status_code == 412
        assert http.get(url, params={"offset": len(CONTENT) + 1}).status_code == 409
        assert http.put(url, content=b"", headers={"Authorization": ""}).status_code == 401


def test_a_program_stays_executable_and_a_name_is_found_in_either_unicode_form(ada, tmp_path):
    (tmp_path / "run").write_text("#!/bin/sh\n")
    (tmp_path / "run").chmod(0o700)
    with sync.connect(data_dir=ada.data_dir) as mesh:
        assert mesh.put_file("cafe\u0301", tmp_path / "run").executable
        assert not mesh.put_file("plain", b"x").executable
        mesh.get_file("caf\u00e9", tmp_path / "copy")
        mesh.get_file("plain", tmp_path / "plain")
    assert [os.access(tmp_path / name, os.X_OK) for name in ("copy", "plain")] == [True, False]


def test_a_get_keeps_the_owner_the_links_and_an_open_descriptor(ada, tmp_path):
    one, two, owned, log = (tmp_path / name for name in ("one", "two", "owned", "log"))
    for path in (one, owned, log):
        path.write_text("older\n")
    os.link(one, two)
    owner = (1234, 4321) if os.geteuid() == 0 else (os.geteuid(), os.getegid())
    os.chown(owned, *owner)
    with sync.connect(data_dir=ada.data_dir) as mesh, open(log, "ab") as appended:
        mesh.put_file("f", b"new\n")
        for target in (one, owned, f"/dev/fd/{appended.fileno()}"):
            mesh.get_file("f", target)
    assert [path.read_text() for path in (two, owned, log)] == ["new\n", "new\n", "older\nnew\n"]
    assert (owned.stat().st_uid, owned.stat().st_gid) == owner
    assert len(os.listdir(tmp_path)) == 4


def test_a_file_that_changes_while_it_is_read_is_refused_unless_it_only_grows(ada, tmp_path):
    class Changing(io.FileIO):
        def read(self, size):
            piece = super().read(size)
            os.pwrite(self.fileno(), b"changed", self.place)
            return piece

    def put(name, place):
        (tmp_path / name).write_bytes(CONTENT)
        with Changing(tmp_path / name, "r+") as file:
            file.place = place
            return mesh.put_file(name, file)

    with sync.connect(data_dir=ada.data_dir) as mesh:
        with pytest.raises(MeshError, match="changed while it was read"):
            put("database", 0)
        with pytest.warns(UserWarning, match="grew"):
            assert put("log", len(CONTENT)).size == len(CONTENT)
        assert [file.name for file in mesh.files()] == ["log"]
