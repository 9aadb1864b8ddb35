"""How the Python client recognises the placeholder for a task that a damaged disk has lost."""

from knhk_mesh._queues import is_lost


def test_a_placeholder_is_known_by_its_field_or_by_the_error_of_release_0_1_5():
    assert is_lost({"lost": True, "error": "other words"})
    assert is_lost({"error": "it was lost with a damaged disk; add it again with all its options"})
    assert not is_lost({"error": "a task that it may depend on was lost with a damaged disk"})
    assert not is_lost({"error": None})
    assert not is_lost({"error": "it was lost with a damaged disk, says a worker", "fence": 7})
