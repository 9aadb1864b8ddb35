"""A failure that the budget has forgotten still counts."""

import pytest
from knhk_mesh import Incomplete
from knhk_mesh.sync import connect


def test_a_forgotten_failure_counts_for_its_queue_and_its_batch(ada):
    with connect(data_dir=ada.data_dir) as mesh:
        for batch in ("job", "sound"):
            mesh.add_tasks("q", ["a", "b"], batch=batch)
        mesh.cancel_task("q", "job-2")
        ada.run("work", "q", "--until-empty", "--", "cat")
        mesh.add_tasks("q", ["x"] * 597, batch="later")
        ada.run("task", "cancel", "q", "--all")
        ada.run("task", "budget", "--tasks", "600", "--force")

        for batch, failed in [(None, 1), ("job", 1), ("sound", 0)]:
            counts = mesh.wait_for_tasks("q", batch=batch)
            assert (counts.failed, counts.forgotten_failed) == (failed, failed)
        with pytest.raises(Incomplete):
            mesh.results("q", batch="job")
        with pytest.raises(Incomplete), mesh.follow_results("q", batch="job") as results:
            list(results)


def test_the_forgotten_end_of_a_batch_is_missed_and_other_batches_are_whole(ada):
    with connect(data_dir=ada.data_dir) as mesh:
        for batch in ("job", "sound"):
            mesh.add_tasks("q", ["a", "b"], batch=batch)
        # This makes job-2 the first to finish, and so the one that the budget takes.
        mesh.cancel_task("q", "job-1")
        mesh.cancel_task("q", "sound-1")
        mesh.cancel_task("q", "sound-2")
        ada.run("work", "q", "--until-empty", "--", "cat")
        for id in ("job-1", "sound-1", "sound-2"):
            mesh.retry_task("q", id)
        ada.run("work", "q", "--until-empty", "--", "cat")
        cursors = {}
        for batch in ("job", "sound"):
            with mesh.follow_results("q", batch=batch) as results:
                cursors[batch] = [task.cursor for task in results]

        mesh.add_tasks("q", ["x"] * 597, batch="later")
        # If these were cancelled, the budget would take one of them.
        ada.run("work", "q", "--until-empty", "--", "cat")
        ada.run("task", "budget", "--tasks", "600", "--force")

        with pytest.raises(Incomplete) as raised:
            mesh.results("q", batch="job")
        assert raised.value.details["forgotten"] == 1
        for after in (None, cursors["job"][0]):
            stream = mesh.follow_results("q", batch="job", after=after)
            with pytest.raises(Incomplete), stream as rest:
                list(rest)
        for options in ([], ["--follow"]):
            cut = ada.run("task", "results", "q", "--batch", "job", *options, check=False)
            assert cut.returncode == 1 and "1 forgotten" in cut.stderr
            ada.run("task", "results", "q", "--batch", "sound", *options)

        # These readers know that they have missed nothing.
        assert list(mesh.results("q", batch="sound")) == ["sound-1", "sound-2"]
        with mesh.follow_results("q", batch="job", after=cursors["job"][1]) as rest:
            assert list(rest) == []
        with mesh.follow_results("q", batch="sound", after=cursors["sound"][0]) as rest:
            assert [task.id for task in rest] == ["sound-2"]
