"""The order in which tasks must be submitted. Managers check each request; a client checks what it splits up."""

from __future__ import annotations

from collections.abc import Sequence

from shadowq.v1.tasks_pb2 import NewTask


def order_problem(tasks: Sequence[NewTask]) -> tuple[str, str] | None:
    """(field, what is wrong). A dependency that is stored later would count as missing. This excludes cycles, too."""
    places = {(task.group, task.name): place for place, task in enumerate(tasks) if task.name}
    for place, task in enumerate(tasks if places else ()):
        group = task.group  # each access makes a copy
        if (other := places.get((group, task.name), place)) != place:
            return f"tasks[{place}].name", f"tasks[{other}] has the same name and group."
        for name in task.after:
            if (other := places.get((group, name), -1)) >= place:
                return f"tasks[{place}].after", f"It names tasks[{other}]. A task can wait for earlier ones only."
    return None
