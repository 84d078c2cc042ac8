"""The stores of these tests are in memory."""

from tests.support.memory_disk import tmp_path

__all__ = ["tmp_path"]
