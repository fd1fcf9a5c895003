"""Makes glibc's allocator return large buffers to the system."""

import ctypes

M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3
MAPPED_BYTES_MIN = 2 << 20
KEPT_FREE_BYTES_MAX = 16 << 20


def release_large_buffers() -> None:
    """Give each large buffer its own mapping, for the rest of the process. Other C libraries do so anyway.

    By default, glibc raises that threshold to 32 MiB as such buffers are freed. Responses then fragment the heap of
    each thread, and the process keeps hundreds of megabytes that it does not use.
    """
    if (mallopt := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        mallopt(M_MMAP_THRESHOLD, MAPPED_BYTES_MIN)
        mallopt(M_TRIM_THRESHOLD, KEPT_FREE_BYTES_MAX)
