"""The steps that change or test what protects a queue's bodies: its regions, its Deny and its history."""

import math

from tests.simulation.moves.model import UNIT_S, require
from tests.simulation.moves.service import REGION, RefusedError
from tests.simulation.moves.world import policy

FOLLOW_ROUNDS_MAX = 60
"""A queue that ShadowQ has created must follow its source within so many of the service's looks, 0.3 s apart."""


def _change(world, queue, **attributes):
    world.service.admin("POST", "queues/change", {"attributes": attributes}, queue=queue.name)


def _attribute(world, queue, name):
    return world.sqs("GetQueueAttributes", queue, AttributeNames=[name]).get("Attributes", {}).get(name, "")


def _soon(world, condition):
    for _ in range(FOLLOW_ROUNDS_MAX):
        if condition():
            return True
        world.service.wait(0.3)
    return False


def _regions(world, queue):
    return frozenset(_attribute(world, queue, "AllowedRegions").replace(",", " ").split())


def confine(world, number, queue, *, on):
    """No setting may send a queue's dead letters out of its regions. A refusal is right only if this one would."""
    before, queue.regions = queue.regions, frozenset([REGION] * on)
    links = [(one, one.dead) for one in world.working if one.dead and queue in (one, one.dead)]
    try:
        _change(world, queue, AllowedRegions=",".join(queue.regions))
    except RefusedError as error:
        leaks = any(not source.confines(dead) and dead.follows is not queue for source, dead in links)
        require(leaks or queue.follows, "a refusal is justified", "regions", str(error))
        queue.regions = before
        world.reached["regions: refused"] += 1
    for source, dead in links:

        def is_confined(source=source, dead=dead):
            dead.regions = _regions(world, dead)
            return source.confines(dead)

        require(
            is_confined() or (dead.follows and _soon(world, is_confined)), "regions", "setting", f"{dead.name} leaks"
        )
    require(_regions(world, queue) == queue.regions, "a refusal changes nothing", "regions", queue.name)
    world.look("setting")


def deny(world, number, queue, *, on):
    if queue.follows is None:
        _change(world, queue, Policy=policy(denies=on))
        queue.denies = on
    pry(world, number, queue.dead or queue)


def pry(world, number, queue):
    """A denied user asks for the queue's attributes, which its Deny covers like its bodies."""

    def is_right():
        try:
            world.sqs("GetQueueAttributes", queue, user="intern", AttributeNames=["QueueArn"])
        except RefusedError:
            return is_denied
        return not is_denied

    is_denied = (queue.follows or queue).denies
    way = "automatic queue" if queue.follows else "policy"
    require(is_right() or (queue.follows and _soon(world, is_right)), "Deny", way, f"{queue.name}: denied={is_denied}")
    world.reached[f"Deny: {way}"] += is_denied
    world.look("setting")


def shorten_history(world, number, queue):
    if queue.follows is not None:
        return
    world.service.admin("POST", "history", queue=queue.name, seconds=(seconds := 3 * UNIT_S // 2))
    for one in world.queues.values():
        if queue in (one, one.follows):

            def has_followed(one=one):
                return (world.service.admin("GET", "history", queue=one.name)[0]["seconds"] or math.inf) <= seconds

            require(_soon(world, has_followed), "history", "automatic queue", f"{one.name} keeps more")
            one.history_s, one.forgotten_s = seconds, max(one.forgotten_s, world.now() - seconds)
            one.has_gaps |= one.forgotten_s > world.time_of(0) - UNIT_S // 4
    world.look("setting")


def erase(world, number, queue):
    world.service.admin("POST", "history/erase", queue=queue.name)
    for one in world.queues.values():
        if queue in (one, one.follows):
            one.erased_s = one.forgotten_s = world.now()
            one.has_gaps = True
    world.look("erase")


def read_history(world, number, queue):
    """The log and a trace show no body whose stays have all been forgotten."""
    stays = [one for one in world.stays if one.queue is queue]
    kept = {one.send.body for one in stays if one.ended_s >= queue.forgotten_s}
    gone = {one.send.body for one in stays} - kept
    if not gone:
        return
    log = world.service.admin("GET", "log", queue=queue.name, bodies=1, partial=1)
    trace = world.service.admin("GET", "trace", queue=queue.name, text="m", bodies=1, partial=1, limit=100)
    traced = {line.get("body") for line in trace if line["type"] == "message" and line["queue"] == queue.name}
    elsewhere = {one.send.body for one in world.stays if one.queue is not queue} | {
        one.body for _, one in world.published
    }
    way = "automatic queue" if queue.follows and not queue.erased_s else "history"
    for body in sorted(gone):
        is_shown = repr(body) in str(log) or body in traced - elsewhere
        require(not is_shown, "erased is unreadable", way, f"the history of {queue.name} shows {body}")
    world.reached["history: forgotten bodies"] += len(gone)
