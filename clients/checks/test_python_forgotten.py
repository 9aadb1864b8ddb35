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
