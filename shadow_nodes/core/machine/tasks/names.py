"""The names of deduplicated sends. Such a name is an *alias* of the task that the send duplicates.

Invariants: after a send, its name never refers to an earlier, different task. An alias goes with its task's own name.
"""

from itertools import takewhile

from msgspec.structs import replace

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import status
from shadow_nodes.core.machine.tasks.task_index import Task
from shadowq.protocol import versions
from shadowq.protocol.commands import Content
from shadowq.protocol.ids import message_id
from shadowq.protocol.tasks import Phase

ALIASES_PER_TASK_MAX = 100
"""All of them are forgotten in one step. A further name is unknown."""


def name_duplicate(state: State, content: Content, original: tuple[int, int, int]) -> None:
    """Gives the content's name to the original. If the queue does not know that one, the name is unknown."""
    if content.task and content.task.name:
        add_alias(state, content.task.name, content.group_id, original)


def add_alias(state: State, name: str, group_id: str, original: tuple[int, int, int]) -> None:
    if not (state.task_mode and state.version >= log_versions.NAMED_DUPLICATES):
        return
    index, original_id = state.index, message_id(*original)
    found = status.look_up(state, original_id, group_id)
    index.names.pop((group_id, name))
    if found is None or found.group_id != group_id:
        return
    if name != found.name and name not in (aliases := _aliases(state, original_id)):
        if len(aliases) == ALIASES_PER_TASK_MAX:
            return
        index.aliases.put((original_id, name), True)
    index.names.put((group_id, name), original_id)


def take(state: State, task: Task) -> None:
    """Give the task its name. One that arrives after its deadline only stores a value, as Celery's results do.

    Such a value erases the one that it replaces, unless the name is also a unique key and so may return to that one.
    """
    index, scoped = state.index, (task.group_id, task.name)
    is_value = state.version >= versions.ERASED_VALUES and _is_value(task)
    is_own = is_value and task.id in (task.name, index.names.get(scoped))  # It has come back after its deadline.
    if is_value and not is_own and index.unique.get(scoped) is None:
        former = status.look_up(state, task.name, task.group_id)
        if isinstance(former, Task):
            if _is_value(former):
                index.progress.pop(former.key)
        elif former is not None and former.phase is Phase.EXPIRED and not former.receives:
            index.ended.put(former.message_id, (index.ended[former.message_id][0], replace(former, progress="")))
    index.names.put(scoped, task.id)


def _is_value(task: Task) -> bool:
    return 0 < task.expires_ms <= task.sent_ms


def forget(state: State, task_id: str, group_id: str, own_name: str) -> None:
    """Forgets the task's name and aliases, except those that a newer task has taken."""
    index = state.index
    for name in filter(None, [own_name, *_aliases(state, task_id)]):
        index.aliases.pop((task_id, name))
        if index.names.get((group_id, name)) == task_id:
            index.names.pop((group_id, name))


def _aliases(state: State, task_id: str) -> list[str]:
    keys = (key for key, _ in state.index.aliases.items((task_id, "")))
    return [name for _, name in takewhile(lambda key: key[0] == task_id, keys)]
