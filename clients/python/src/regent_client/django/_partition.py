from dataclasses import dataclass, fields
from typing import Any, ParamSpec, TypeVar

from django.tasks import Task

from .._values import Name, plain, text

P = ParamSpec("P")
R = TypeVar("R")


@dataclass(frozen=True, kw_only=True)
class PartitionedTask(Task):  # type: ignore[type-arg]
    partition: str


def in_partition(task: "Task[P, R]", partition: Name) -> "Task[P, R]":
    """Returns a copy of the task that is enqueued in this partition, such as a customer's id.

    Other backends ignore the partition. They would refuse it as an argument of `using`, and many projects test with one of those.
    """
    if not isinstance(task, Task):
        raise TypeError(f"the first argument of in_partition must be a task, not {task!r}")
    # The key of an unsaved row is None, and its tasks would silently share the default partition.
    if not isinstance(partition, Name) or isinstance(partition, bool) or plain(partition) in ("", None):
        raise ValueError(f"partition must be a string that is not empty, a number or a UUID, not {partition!r}")
    values: dict[str, Any] = {field.name: getattr(task, field.name) for field in fields(Task)}
    return PartitionedTask(**values, partition=text("partition", partition))
