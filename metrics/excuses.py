"""Names the reasons for which a node may look bad without a fault. Such a node is only watched."""

from enum import StrEnum
from typing import NamedTuple


class Excuse(StrEnum):
    """Why a node may look bad without a fault."""

    WARMING_UP = "warming_up"
    ALWAYS_SLOWER = "always_slower"
    COLD_CACHE = "cold_cache"
    OVERTAKEN = "overtaken"  # it is as fast as before, and its peers have become quicker
    ALWAYS_REJECTING = "always_rejecting"  # it has always answered with other statuses
    OTHER_STATUSES = "other_statuses"  # it is only slower than peers that redirect or reject requests
    ONE_CLIENT = "one_client"  # a single client may cause its bad requests
    DRIFT = "drift"  # it is only out of phase, while all nodes of a QECS cluster drift apart


class Excused(NamedTuple):
    """The excuse of a server, and the sentence that explains it to an operator."""

    excuse: Excuse
    text: str
