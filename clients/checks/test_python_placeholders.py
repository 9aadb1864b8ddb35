"""How the Python client recognises the placeholder for a task that a damaged disk has lost."""

from knhk_mesh._queues import is_lost


def test_a_placeholder_is_known_by_its_field_and_not_by_its_error():
    assert is_lost({"lost": True, "error": "other words"})
    assert not is_lost({"error": "it was lost with a damaged disk, says a worker"})
    assert not is_lost({"error": None})
