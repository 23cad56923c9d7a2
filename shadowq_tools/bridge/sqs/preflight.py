"""Makes the routes of a bridge, and finds what is wrong with them before a message is touched."""

from concurrent.futures import ThreadPoolExecutor
from functools import cache
from threading import Event
from urllib.parse import urlsplit

from shadowq.client.admin import AdminClient
from shadowq.protocol.errors import ConfigError
from shadowq_tools.bridge.regions import check_regions
from shadowq_tools.bridge.sqs.cluster_queue import ClusterQueue
from shadowq_tools.bridge.sqs.endpoint import Endpoint, region_of
from shadowq_tools.bridge.sqs.ends import ThrottledError, UnreachableError
from shadowq_tools.bridge.sqs.remote_queue import RemoteQueue, evicts
from shadowq_tools.bridge.sqs.route import Route, Rules

Named = list[tuple[str, list[str]]]
"""(a queue of the cluster, URLs of SQS queues) of each route."""


def checked_routes(inbound: Named, outbound: Named, admin: AdminClient, rules: Rules, stop: Event) -> list[Route]:
    """Raises ConfigError or EndError."""
    endpoint, without = cache(Endpoint), rules.without
    local = {queue: ClusterQueue(queue, admin) for queue, _ in inbound + outbound}
    remote = {
        url: RemoteQueue(url, endpoint(urlsplit(url)._replace(path="").geturl()))
        for _, urls in inbound + outbound
        for url in urls
    }
    routes = [
        Route(remote[url], [local[queue]], ("in", url, queue), rules, stop) for queue, urls in inbound for url in urls
    ]
    for queue, urls in outbound:
        routes.append(Route(local[queue], [remote[url] for url in urls], ("out", urls[0], queue), rules, stop))
    for end in local.values():
        end.check()
    regions = _check(list(remote.values()), [remote[url] for _, urls in outbound for url in urls])
    for queue, urls in inbound:
        for url in urls:
            check_regions(f"{url} to {queue}", regions.get(remote[url], ""), local[queue].allowed_regions(), without)
    for queue, urls in outbound:
        for url in urls:
            there = region_of(url) or regions.get(remote[url], "")
            check_regions(f"{queue} to {url}", local[queue].allowed_regions(), there, without)
    return routes


def _check(queues: list[RemoteQueue], targets: list[RemoteQueue]) -> dict[RemoteQueue, str]:
    """Return the AllowedRegions of the queues that answer.

    A bridge has to start while a region is down. So one queue that answers will do, if no other refuses.
    """
    with ThreadPoolExecutor(len(queues)) as threads:
        probes = {threads.submit(queue.attributes): queue for queue in queues}
    reached = [probe for probe in probes if not isinstance(probe.exception(), UnreachableError)]
    throttles = any(isinstance(probe.exception(), ThrottledError) for probe in probes)
    for probe in reached if reached or throttles else probes:
        if evicts(probe.result()) and probes[probe] in targets:
            raise ConfigError(f"{probes[probe]} would turn a backlog into dead letters: set its OnFull to refuse")
    return {probes[probe]: probe.result().get("AllowedRegions", "") for probe in reached}
