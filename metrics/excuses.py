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
    SHARED = "shared"  # most servers have begun to answer with the same other status
    ONE_CLIENT = "one_client"  # a single client may cause its bad requests
    DRIFT = "drift"  # it is only out of phase, while all nodes of a QECS cluster drift apart


class Excused(NamedTuple):
    """The excuse of a server, and the sentence that explains it to an operator."""

    excuse: Excuse
    text: str


# What IACE says where it knows no more than the excuse.
EXCUSED = {
    excuse: Excused(excuse, text)
    for excuse, text in {
        Excuse.WARMING_UP: "it had just started, and may be slow while it warms up (fleet.warm_up_s)",
        Excuse.ALWAYS_SLOWER: "it was already slower than its peers when IACE first saw it, which may be normal for it",
        Excuse.COLD_CACHE: "it may be slow because its caches are empty, as after a start; IACE lets them fill",
        Excuse.OVERTAKEN: (
            "it is as fast as before, and the others have become quicker; "
            "check whether they reject requests or send error pages"
        ),
        Excuse.ALWAYS_REJECTING: (
            "it has answered with other statuses since IACE first saw it, which may be normal for it"
        ),
        Excuse.ONE_CLIENT: (
            "clients stay with their server, and only some of its requests are bad, which one client may cause; IACE "
            "can decide that from the access log (--log), or from metrics by route"
        ),
        Excuse.SHARED: "most of its peers answer like that too, and the others might not take their load",
    }.items()
}
