"""A bounded cache evicts its least recently used entries."""

from trilogue.actors.protocol.caches import BoundedCache


def test_only_a_use_or_a_put_keeps_an_entry():
    cache = BoundedCache(3)
    assert [cache.put(key, key.upper()) for key in "abc"] == [[], [], []]
    assert (cache.use("a"), cache.use("x"), cache["b"]) == ("A", None, "B")
    assert [cache.put(key, key.upper()) for key in "cde"] == [[], ["B"], ["A"]]
    assert [*cache] == ["c", "d", "e"]


def test_the_sizes_follow_replacements_and_removals():
    cache = BoundedCache(10, len)
    for key, value in [(1, "xxxx"), (2, "yyyy"), (1, "x"), (3, "zzzzz")]:
        assert cache.put(key, value) == []
    cache.drop(2)
    cache.drop(2)
    assert cache.size == 6
    assert (cache.put(4, "w" * 11), cache.size) == (["x", "zzzzz", "w" * 11], 0)
