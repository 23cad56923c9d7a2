"""Makes the manager of ``shadowq dev`` accept only what an older cluster does. Its queues keep the newest rules."""

from __future__ import annotations

from shadowq_dev.testing import ShadowQ


def pretend_version(shadowq: ShadowQ, version: int) -> None:
    (cluster,) = shadowq._server.clusters._clusters.values()
    cluster.manager.core.env.version = version
