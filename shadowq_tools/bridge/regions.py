"""Keeps a bridge from taking messages out of their queue's AllowedRegions without consent."""

from shadowq.protocol import moves
from shadowq.protocol.dead_letter_queues import regions_beyond
from shadowq.protocol.errors import ConfigError
from shadowq.protocol.moves import Consent, ConsentError, Move, Property


def check_regions(route: object, allowed: str, of_target: str, without: Consent) -> None:
    """``allowed`` and ``of_target`` are like AllowedRegions, so "" is any region. Raises ConfigError."""
    reason = f"{route}: the target may store messages outside the source's AllowedRegions, {allowed}"
    try:
        moves.refuse(Move.BRIDGE, Property.REGIONS, without, reason if regions_beyond(allowed, of_target) else "")
    except ConsentError as error:
        raise ConfigError(str(error)) from None
