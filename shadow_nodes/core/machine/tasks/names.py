"""The names of deduplicated sends. Such a name is an *alias* of the task that the send duplicates.

Invariants: after a send, its name never refers to an earlier, different task. An alias goes with its task's own name.
"""

from itertools import takewhile

from shadow_nodes.core.machine import log_versions
from shadow_nodes.core.machine.state import State
from shadow_nodes.core.machine.tasks import status
from shadowq.protocol.commands import Content
from shadowq.protocol.ids import message_id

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
