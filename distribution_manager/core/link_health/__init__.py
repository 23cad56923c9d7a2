"""Measures this manager's links to nodes and managers, and judges them. docs/design/takeovers.md has the reasons.

- What is known: links.py (``env.links``: who is linked, distances, timeouts), link.py (one link), link_events.py.
- How it is measured: heartbeats.py sends pings and pulses, link_probe.py times the answers of one peer, and
  link_monitor.py sums them up in this manager's report.
- What follows for a link: link_credit.py (how much it carries), detours.py (another way).
- What follows for a peer: failure_detector.py (``env.failures``). For this manager itself: takeover_backoff.py.

Nothing here knows an owner: failover/ decides who gets a shard, and peers/ passes in what arrives. The node's side is
shadow_nodes/core/manager_links.py. The sockets are in distribution_manager/links/ and shadowq/net/link_socket.py.
"""
