"""The decisions of a worker, shared by both clients. This package does no I/O, and its callers tell it the time."""
